"""Types of option values, and their parsers: sizes, durations, addresses, registries.

Each type has a `Notation`, which tells users how to write its values. It appears in the help, in docs/configuration.md
and in error messages.

A parser raises ValueError with a text such as "is not a size". The caller puts the invalid value before that text.
"""

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Annotated, Final, Self
from urllib.parse import urlsplit

import durationpy
from pydantic import AfterValidator, BeforeValidator, ValidationInfo

from app import docker_hub
from app.paths import exists, is_file


@dataclass(frozen=True, slots=True)
class Notation:
    """How to write an option's value: its placeholder in `--help`, and a description of valid values."""

    metavar: str
    expected: str


def _text(parse: Callable[[str], object]) -> BeforeValidator:
    """Return a pydantic validator that parses strings with `parse`, and passes other values through unchanged."""
    return BeforeValidator(lambda value: parse(value) if isinstance(value, str) else value)


_SIZE_UNITS: Final = {
    "": 1, "B": 1,
    "kB": 10**3, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12,
    "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40,
    # Only in this spelling: Gb would be gigabits.
    "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12,
    "kib": 2**10, "mib": 2**20, "gib": 2**30, "tib": 2**40,
    # As in Kubernetes (resource.Quantity).
    "k": 10**3, "K": 10**3, "M": 10**6, "G": 10**9, "T": 10**12,
    "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40,
}  # fmt: skip
_QUANTITY: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([A-Za-z]*)")
# durationpy alone would accept `-1s` and `1h!30m`, and would read the typo `5mm` as five months.
_DURATION: Final = re.compile(r"(?P<seconds>\d+(\.\d+)?)|(\d+(\.\d+)?\s*(ms|s|m|h|d))+")


def parse_size(text: str) -> int:
    """Parse a size into bytes: `64MiB` is 67108864, and `64MB` is 64000000.

    A number without a unit is in bytes.
    """
    match = _QUANTITY.fullmatch(text.strip())
    if not match or match[2] not in _SIZE_UNITS:
        raise ValueError("is not a size")
    return int(float(match[1]) * _SIZE_UNITS[match[2]]) if "." in match[1] else int(match[1]) * _SIZE_UNITS[match[2]]


def parse_rate(text: str) -> int:
    """Parse a rate into bytes per second.

    `50MiB` and `50MiB/s` mean the same.
    """
    return parse_size(text.strip().removesuffix("/s"))


def parse_duration(text: str) -> float:
    """Parse a duration into seconds: `1m30s` is 90.0.

    A number without a unit is in seconds.
    """
    if not (match := _DURATION.fullmatch(text.strip())):
        raise ValueError("is not a duration")
    try:
        return durationpy.from_str(f"{match[0]}s" if match["seconds"] else "".join(text.split())).total_seconds()
    except ValueError:
        raise ValueError("is too long") from None


def format_size(size: int) -> str:
    """Format a size exactly, with the largest binary unit that divides it, such as `1MiB` or `1500`."""
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % _SIZE_UNITS[unit] == 0:
            return f"{size // _SIZE_UNITS[unit]}{unit}"
    return str(size)


@dataclass(frozen=True, slots=True)
class Reserve:
    """How much of a file system is left free: a percentage of it, or a number of bytes."""

    percent: float = 0
    size: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a percentage such as `20%`, or a size such as `10GiB`.

        Raises ValueError for any other text, and for 100% or more. A bare number such as `20` or `0.2` (above 0, up to
        100) is rejected too, because it is probably not meant as bytes.
        """
        if match := re.fullmatch(r"(\d+(?:\.\d+)?)\s*%", text.strip()):
            if float(match[1]) >= 100:
                raise ValueError("is not below 100%")
            return cls(percent=float(match[1]))
        if re.fullmatch(r"\d+(\.\d+)?", text.strip()) and 0 < float(text) <= 100:  # 20 or 0.2 is not meant as bytes
            raise ValueError("has neither % nor a unit")
        return cls(size=parse_size(text))

    def bytes_of(self, capacity: int) -> int:
        """Return the number of bytes to leave free on a file system of `capacity` bytes."""
        return self.size or int(capacity * self.percent / 100)

    def __str__(self) -> str:
        return f"{self.percent:g}%" if self.percent else format_size(self.size)


_HOST_NAME: Final = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?\.?")


def _check_host(host: str) -> str:
    """Return `host` if it is an IP address without brackets or a DNS name; raises ValueError."""
    if ":" in host or re.fullmatch(r"[\d.]+", host):
        try:
            ipaddress.ip_address(host)
        except ValueError:
            raise ValueError(f"has a host, {host}, that is neither a name nor an IP address") from None
    elif not _HOST_NAME.fullmatch(host):
        raise ValueError("has a host that is neither a name nor an IP address")
    return host


_HOST_PORT: Final = re.compile(r"(?:\[([^\]]+)\]|(?!\[)([^:]*))(?::([^:]*))?")


def split_host_port(text: str) -> tuple[str, str | None]:
    """Split `host`, `host:port` or `[IPv6]:port` (RFC 3986, section 3.2.2) into the host and the port.

    The host has no brackets, and the port is None if there is none. Neither is validated, so they may be patterns.
    Raises ValueError if the text has another form.
    """
    if match := _HOST_PORT.fullmatch(text):
        return match[1] or match[2], match[3]
    raise ValueError("is not host:port; an IPv6 address needs brackets")


def _checked_host_port(text: str) -> tuple[str, int | None]:
    """Split the text like `split_host_port`, and raise ValueError unless the host and the optional port are valid."""
    if "://" in text:
        raise ValueError("is a URL; omit its scheme")
    if re.fullmatch(r"\d{1,5}", text):
        raise ValueError(f"has no host; for this machine, use 127.0.0.1:{text}")
    host, port = split_host_port(text)
    if port is not None and not re.fullmatch(r"\d{1,5}", port):
        raise ValueError("has a port that is not a number")
    if port is not None and int(port) > 65535:
        raise ValueError("has a port above 65535")
    if text.startswith("[") and ":" not in host:
        raise ValueError("has brackets around something other than an IPv6 address")
    if not host:
        raise ValueError(f"has no host; for all addresses, use 0.0.0.0{text}")
    return _check_host(host), None if port is None else int(port)


@dataclass(frozen=True, slots=True)
class Address:
    """Host and TCP port. The host is a name, or an IP address without brackets."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host:port` or `[IPv6]:port`.

        Raises ValueError if the text is invalid or has no port.
        """
        host, port = _checked_host_port(text.strip())
        if port is None:
            raise ValueError("has no port")
        return cls(host, port)

    @property
    def is_loopback(self) -> bool:
        """Whether this is a loopback address, which other hosts cannot reach."""
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host.partition("%")[0]).is_loopback
        except ValueError:
            return False

    @property
    def is_wildcard(self) -> bool:
        """Whether the host is `0.0.0.0` or `::`, which stand for all local addresses."""
        return self.host in {"0.0.0.0", "::"}

    @property
    def mirror_listener(self) -> Address:
        """The address at which containerd reaches, with TLS, the node that has this `--http-addr`.

        The thousands of the port move into the host, so 127.0.0.1:30002 gives 127.30.0.1:61002. Nodes on one machine
        thus get different addresses, with ports above both Kubernetes' node ports and Linux's ephemeral ports.
        """
        thousands, rest = divmod(self.port, 1000)
        try:
            number = 1 if self.is_wildcard else int(ipaddress.ip_address(self.host))
        except ValueError:  # The host is a name.
            number = 1
        host = ipaddress.IPv4Address("127.0.0.0") + (number + (thousands << 16)) % (1 << 24)
        # An `--http-addr` at all addresses would itself occupy its port.
        return Address(str(host), (62000 if thousands == 61 else 61000) + rest)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class JoinTarget:
    """A value of `--join`: a name or an IP address, and optionally a port."""

    host: str
    port: int | None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host`, `host:port` or `[IPv6]:port`.

        Raises ValueError if the text is invalid.
        """
        return cls(*_checked_host_port(text.strip()))

    def at(self, default_port: int) -> Address:
        """Return the target as an address, with `default_port` if the target has no port."""
        return Address(self.host, default_port if self.port is None else self.port)

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port is None else f"{host}:{self.port}"


def parse_registry_name(text: str) -> str:
    """Return a registry's name as image references and the `ns` parameter spell it.

    The result is `host` or `host:port` in lower case. `index.docker.io` becomes `docker.io`.
    """
    host, port = _checked_host_port(text.strip())
    name = str(JoinTarget(host.lower().removesuffix("."), port))
    return docker_hub.NAME if name in docker_hub.IN_REFERENCES else name


@dataclass(frozen=True, slots=True)
class RegistryLocation:
    """A registry's name, as in image references, and its URL without a trailing slash."""

    name: str
    url: str

    _ABOUT_CREDENTIALS = "credentials belong in the file of --registry-auth"
    _parse_name = staticmethod(parse_registry_name)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `NAME=URL`.

        Raises ValueError if the name or the URL is invalid.
        """
        name, equals, url = text.strip().partition("=")
        if not equals:
            raise ValueError("has no =")
        name = cls._parse_name(name)
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise ValueError("has no http:// or https:// URL after the =")
        if "@" in parts.netloc:
            raise ValueError(f"has a user in its URL; {cls._ABOUT_CREDENTIALS}")
        if parts.query or parts.fragment:
            raise ValueError("has a query or a fragment in its URL")
        _checked_host_port(parts.netloc)
        return cls(name, url.rstrip("/"))

    def __str__(self) -> str:
        return f"{self.name}={self.url}"


_DNS_LABEL: Final = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_RESERVED: Final = frozenset({"api", "blobs", "docs", "healthz", "metrics", "page", "readyz", "v2"})


class HubLocation(RegistryLocation):
    """A model hub's name and URL. This node serves the hub under the path `/NAME`."""

    _ABOUT_CREDENTIALS = "clients send their own tokens"

    @staticmethod
    def _parse_name(text: str) -> str:
        if not re.fullmatch(_DNS_LABEL, text):
            raise ValueError("has a name that is not made of lower-case letters, digits and inner dashes")
        if text in _RESERVED:
            raise ValueError(f"has a reserved name: this node itself uses /{text}")
        return text


@dataclass(frozen=True, slots=True)
class MirroredRegistry:
    """A registry for which containerd uses this node as a mirror.

    `_default` means every registry without a separate `hosts.toml`.
    """

    name: str
    scheme: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host`, `host:port` or `_default`.

        The text may begin with `http://` or `https://`, for compatibility with the project Azure/peerd.
        """
        scheme, separator, name = text.strip().rstrip("/").rpartition("://")
        if separator and scheme not in {"http", "https"}:
            raise ValueError("has a scheme that is neither http nor https")
        return cls(name if name == "_default" else parse_registry_name(name), scheme or "https")

    def __str__(self) -> str:
        return self.name if self.scheme == "https" else f"{self.scheme}://{self.name}"


_HOST_PATTERN: Final = re.compile(r"[A-Za-z0-9_.*?\[\]!:-]+")


def parse_network(text: str) -> IPv4Network | IPv6Network:
    """Parse a network such as `10.0.0.0/8`, or a single address."""
    try:
        return ipaddress.ip_network(text)
    except ValueError as error:
        raise ValueError(f"is not a network: {error}") from None


def parse_host_pattern(text: str) -> str:
    """Validate a network or a glob for `host` or `host:port`, and return it in lower case.

    URLs are rejected, because their path would have no effect.
    """
    if re.fullmatch(r"[0-9A-Fa-f.:]+/\d{1,3}", text):
        return str(parse_network(text))
    if not _HOST_PATTERN.fullmatch(text):
        raise ValueError("is not a pattern for hosts")
    return text.lower()


def parse_repository_pattern(text: str) -> str:
    """Validate a glob for `registry/repository`, and return it.

    Raises ValueError if the pattern has a scheme, a tag or a digest, or if it has no registry, like `library/nginx`. If
    the text before the first slash contains `*`, that text is accepted as the registry.
    """
    registry, slash, repository = text.partition("/")
    if ":" in repository or "@" in text or "://" in text:
        raise ValueError("has a scheme, a tag or a digest")
    if "*" not in registry and not (slash and (registry == "localhost" or re.search("[.:]", registry))):
        raise ValueError("names no registry")
    return text


_NODE_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?")


def parse_node_name(text: str) -> str:
    """Validate a node name, and return it.

    Its length and characters are limited, because it becomes part of the DNS name `<node-name>.peerd` in the node's
    certificate, and of the node's member name in Serf.
    """
    if len(text) > 100 or not _NODE_NAME.fullmatch(text):
        raise ValueError("is not a valid node name")
    return text


def _parse_label(text: str) -> str:
    if len(text) > 63 or not _NODE_NAME.fullmatch(text):
        raise ValueError("is not a valid zone name")
    return text


_DNS_SUBDOMAIN: Final = re.compile(rf"(?=.{{1,253}}$){_DNS_LABEL}(\.{_DNS_LABEL})*")


def _parse_qualified_name(text: str) -> str:
    """Validate `name` or `prefix/name` as `IsQualifiedName` in Kubernetes' apimachinery does, and return it."""
    prefix, slash, name = text.rpartition("/")
    if len(name) > 63 or not _NODE_NAME.fullmatch(name) or (slash and not _DNS_SUBDOMAIN.fullmatch(prefix)):
        raise ValueError("is not a valid key")
    return text


def _parse_node_label(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals:
        raise ValueError("has no =")
    return _parse_qualified_name(key), value


def _expanded(path: Path) -> Path:
    """Expand a leading `~`.

    A shell does this for the command line, but not for a path in the configuration file.
    """
    try:
        return path.expanduser()
    except RuntimeError:
        raise ValueError("begins with a home directory that is unknown") from None


FILES_ARE_ELSEWHERE: Final = object()
"""Pass this as pydantic's validation context to skip checking that the files named by options exist.

It is for validating a node's options on another host, which lacks these files.
"""


def _existing(path: Path, validation: ValidationInfo) -> Path:
    if validation.context is FILES_ARE_ELSEWHERE:
        return path
    try:
        if not is_file(path):
            raise ValueError("does not exist" if not exists(path) else "is not a file")
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from error
    return path


_NAME = "letters, digits, dots, dashes and underscores, beginning and ending with a letter or digit"

Bytes = Annotated[int, _text(parse_size), Notation("SIZE", "bytes, or a number with a unit, e.g. 64MiB or 10GiB")]
BytesPerSecond = Annotated[int, _text(parse_rate), Notation("SIZE", "bytes per second, or with a unit, e.g. 50MiB")]
FreeSpace = Annotated[
    Reserve, _text(Reserve.parse), Notation("SHARE|SIZE", "a percentage or a size, e.g. 20% or 10GiB")
]
Seconds = Annotated[
    float, _text(parse_duration), Notation("TIME", "seconds, or a number with a unit, e.g. 30s, 500ms or 5m")
]
HostPort = Annotated[
    Address,
    _text(Address.parse),
    Notation("HOST:PORT", "host:port, e.g. 127.0.0.1:5000 or [::1]:5000; port 0 selects a free port"),
]
HostMaybePort = Annotated[
    JoinTarget,
    _text(JoinTarget.parse),
    Notation("HOST[:PORT]", "a name or an address, e.g. 10.0.0.7:7946 or peerd.example"),
]
HostName = Annotated[
    str,
    _text(lambda text: _check_host(text.strip("[]"))),
    Notation("HOST", "a name or an IP address, e.g. 10.0.0.7 or fd00::7"),
]
RegistryName = Annotated[
    str, _text(parse_registry_name), Notation("NAME", "a registry's name, e.g. docker.io or example.local:5000")
]
RegistryUrl = Annotated[
    RegistryLocation,
    _text(RegistryLocation.parse),
    Notation("NAME=URL", "NAME=URL, e.g. example.local=http://127.0.0.1:5500"),
]
HubUrl = Annotated[
    HubLocation,
    _text(HubLocation.parse),
    Notation("NAME=URL", "NAME=URL, e.g. hf=https://huggingface.co"),
]
Mirrored = Annotated[
    MirroredRegistry,
    _text(MirroredRegistry.parse),
    Notation("NAME", "a registry's name, e.g. ghcr.io or http://example.local:5000, or _default"),
]
HostPattern = Annotated[
    str,
    _text(parse_host_pattern),
    Notation(
        "GLOB", "a pattern for host or host:port, or a network, e.g. *.example.local, 10.0.0.7:9000 or 10.0.0.0/8"
    ),
]
RepositoryPattern = Annotated[
    str,
    _text(parse_repository_pattern),
    Notation("GLOB", "a pattern for registry/repository, e.g. ghcr.io/acme/* or docker.io/library/nginx, or * for all"),
]
Network = Annotated[
    IPv4Network | IPv6Network,
    _text(parse_network),
    Notation("CIDR", "a network or an address, e.g. 10.0.0.0/8 or fd00::/8"),
]
NodeName = Annotated[str, _text(parse_node_name), Notation("NAME", f"at most 100 {_NAME}")]
ZoneName = Annotated[str, _text(_parse_label), Notation("NAME", f"at most 63 {_NAME}")]
TaintKey = Annotated[
    str,
    _text(_parse_qualified_name),
    Notation("KEY", "a Kubernetes qualified name, without value and effect, e.g. example.com/peerd-not-ready"),
]
NodeLabel = Annotated[tuple[str, str], _text(_parse_node_label), Notation("KEY=VALUE", "KEY=VALUE, e.g. pool=gpu")]
_Path = Annotated[Path, AfterValidator(_expanded)]
ExistingFile = Annotated[_Path, AfterValidator(_existing), Notation("FILE", "the path of a file that exists")]
FilePath = Annotated[_Path, Notation("FILE", "a path")]
Directory = Annotated[_Path, Notation("DIR", "the path of a directory")]
Pattern = Annotated[re.Pattern[str], Notation("REGEX", "a regular expression, e.g. ^ghcr\\.io/")]
Word = Annotated[str, Notation("NAME", "a name")]
