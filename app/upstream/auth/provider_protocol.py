"""The configuration, messages and matching rules of the kubelet's credential providers. This module does no I/O.

It follows `pkg/credentialprovider` of Kubernetes 1.34. Unknown fields are ignored, because the kubelet may be newer. No
error quotes a document, because both the configuration and a response may contain secrets.
"""

import hashlib
import json
import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal, Self

import durationpy
import yaml
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator
from pydantic.alias_generators import to_camel

from app import docker_hub
from app.upstream.auth.credentials import Credential

_DOCKER_HUB_KEY = "index.docker.io"


def _seconds(duration: object) -> float:
    """Parse a Go duration, such as `1h30m`, into seconds. Raises ValueError.

    The result may be negative, because some plugins subtract a margin from the time until expiry.
    """
    try:
        return durationpy.from_str(str(duration)).total_seconds()
    except ValueError:  # Its message would quote the document.
        raise ValueError("is not a duration") from None


_Seconds = Annotated[float, BeforeValidator(_seconds)]


class _PluginDocument(BaseModel):
    model_config = ConfigDict(frozen=True, alias_generator=to_camel, defer_build=True)

    @model_validator(mode="before")
    @classmethod
    def _without_nulls(cls, fields: Any) -> Any:
        """Drop the fields that are null. Go reads null like a missing field, and writes null for an empty list."""
        return {name: one for name, one in fields.items() if one is not None} if isinstance(fields, dict) else fields

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Parse a document in JSON or YAML. Raises ValueError if it is invalid."""
        try:
            return cls.model_validate(_loaded(data))
        except ValidationError as error:
            first = error.errors()[0]
            position = ".".join(map(str, first["loc"]))
            raise ValueError(f"{position}: {first['msg']}" if position else "it is not an object") from None


def _loaded(data: bytes) -> object:
    try:
        return json.loads(data)  # Try JSON first, because YAML would reject JSON that contains tabs.
    except ValueError:
        pass
    try:
        return next(yaml.safe_load_all(data), None)
    except yaml.MarkedYAMLError as error:
        position = f" at line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise ValueError(f"it is not valid YAML or JSON{position}") from None
    except yaml.YAMLError, ValueError:
        raise ValueError("it is not valid YAML or JSON in UTF-8") from None


class _Variable(_PluginDocument):
    name: str
    value: str = Field(default="", repr=False)


class _TokenAttributes(_PluginDocument):
    require_service_account: bool


class _Password(_PluginDocument):
    username: str = Field(default="", repr=False)
    password: str = Field(default="", repr=False)


class PluginResponse(_PluginDocument):
    """The response that a plugin prints. `auth` maps patterns of image names to passwords."""

    kind: Literal["CredentialProviderResponse"]
    api_version: str
    cache_key_type: Literal["Image", "Registry", "Global"]
    cache_duration: _Seconds | None = None
    auth: dict[str, _Password] = Field(default_factory=dict)


class Provider(_PluginDocument):
    """One credential provider in the kubelet's configuration. `name` is the file name of its plugin."""

    name: str = Field(pattern=r"^[^/ ]+$")
    api_version: str = Field(pattern=r"^credentialprovider\.kubelet\.k8s\.io/v1(alpha1|beta1)?$")
    match_images: tuple[str, ...] = Field(min_length=1)
    default_cache_duration: _Seconds = Field(ge=0)
    args: tuple[str, ...] = Field(default=(), repr=False)
    env: tuple[_Variable, ...] = ()
    token_attributes: _TokenAttributes | None = None

    @property
    def variables(self) -> dict[str, str]:
        """The plugin's environment variables from `env`, as a dictionary."""
        return {one.name: one.value for one in self.env}

    @property
    def needs_pod(self) -> bool:
        """Whether the kubelet runs this provider only with a pod's service account token."""
        return self.token_attributes is not None and self.token_attributes.require_service_account

    @property
    def identity(self) -> str:
        """A stable text that identifies this provider, and is used in place of its changing passwords.

        The records of who may read an image store a hash of this text. A migration cannot convert a hash, so another
        format would invalidate those records. Nodes with the same configuration have the same text.

        The text is not secret, so a client must not be able to send it as a credential. It therefore begins with NUL,
        which an HTTP header cannot contain.
        """
        invocation = json.dumps([self.name, self.args, self.variables], sort_keys=True)
        return f"\0provider:{hashlib.sha256(invocation.encode()).hexdigest()}"

    def covers(self, image: str) -> bool:
        """Return whether the kubelet would run this provider for `image`, which is `registry/repository`."""
        return any(matches(pattern, image) for pattern in self.match_images)

    def request(self, image: str) -> bytes:
        """Return the plugin's input for `image`. It ends with a line break, because some plugins read one line."""
        request = {"kind": "CredentialProviderRequest", "apiVersion": self.api_version, "image": image}
        return json.dumps(request, separators=(",", ":")).encode() + b"\n"

    def response(self, output: bytes) -> PluginResponse:
        """Parse the plugin's output. Raises ValueError if it is invalid or has another API version."""
        response = PluginResponse.parse(output)
        if response.api_version != self.api_version:
            raise ValueError(f"apiVersion is not {self.api_version}")
        return response

    def cache_seconds(self, response: PluginResponse) -> float:
        """Return how long the kubelet would reuse `response`."""
        return self.default_cache_duration if response.cache_duration is None else max(response.cache_duration, 0.0)


class Config(_PluginDocument):
    """The contents of one of the kubelet's configuration files for credential providers."""

    kind: Literal["CredentialProviderConfig"]
    providers: tuple[Provider, ...] = ()


def registry_of(image: str) -> str:
    """Return the registry of `image`, which is its host with any port."""
    return image.partition("/")[0]


def cache_keys(image: str) -> dict[str, str]:
    """Return the cache keys under which a response for `image` may be stored, by the response's `cacheKeyType`.

    The keys are in order of precedence: the kubelet uses the first key that it finds in its cache.
    """
    return {"Image": image, "Registry": registry_of(image), "Global": ""}


def matches(pattern: str, image: str) -> bool:
    """Return whether `image` matches `pattern`, by the rules of the kubelet's `URLsMatch`.

    A wildcard matches within one label of the host, the ports must be equal, and the pattern's path must be a prefix of
    the image's path.
    """
    globs, wanted_port, prefix = _parts(pattern)
    labels, port, path = _parts(image)
    is_host = len(globs) == len(labels) and all(map(fnmatchcase, labels, globs, strict=True))
    return is_host and port == wanted_port and path.startswith(prefix)


def _parts(name: str) -> tuple[list[str], str, str]:
    netloc, _, path = name.partition("/")
    host, _, port = netloc.partition(":")
    return host.split("."), port, path


def credentials_for(image: str, responses: Iterable[PluginResponse]) -> tuple[Credential, ...]:
    """Return the credentials for `image` in `responses`, most specific pattern first, as in the kubelet's keyring."""
    auths = (entry for response in responses for entry in response.auth.items())
    return in_keyring(image, ((key, Credential(one.username, one.password)) for key, one in auths))


def in_keyring(image: str, keyring: Iterable[tuple[str, Credential]]) -> tuple[Credential, ...]:
    """Return the credentials whose keys match `image`, in the order in which the kubelet tries them."""
    entries = [(_pattern(key), one) for key, one in keyring]
    entries.sort(key=lambda entry: entry[0], reverse=True)
    found = [one for pattern, one in entries if matches(pattern, image)]
    if not found and registry_of(image) == docker_hub.NAME:
        found = [one for pattern, one in entries if pattern == _DOCKER_HUB_KEY]
    # Azure's plugin adds an empty entry for anonymous pulls.
    return tuple(dict.fromkeys(one for one in found if one.password))


def _pattern(key: str) -> str:
    """Convert a key of `auth` to an image pattern. The key may be a URL, such as `https://index.docker.io/v1/`."""
    host, _, path = re.sub(r"^https?://", "", key).partition("/")
    path = re.sub(r"^v[12]/", "", path)
    return f"{host}/{path}" if path else host
