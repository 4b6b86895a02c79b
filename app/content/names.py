"""Names whose content can change, such as tags and URLs, and their resolutions: a tag's digest or a URL's version."""

import hashlib
import json
from dataclasses import asdict, dataclass, field
from typing import Any, Self

from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.signatures import named_url
from app.content.validator import Validator
from app.errors import BadRequest


@dataclass(frozen=True, slots=True)
class Name:
    """A tag, a URL or a request to a model hub, as its SHA-256 in hexadecimal. Its text is not stored or advertised."""

    identity: str

    @classmethod
    def of_tag(cls, registry: str, repository: str, tag: str) -> Self:
        """`registry/repository:tag`."""
        return cls(hashlib.sha256(f"tag:{registry}/{repository}:{tag}".encode()).hexdigest())

    @classmethod
    def of_hub(cls, hub: str, what: str, *, is_private: bool) -> Self:
        """A model hub's response about `what`.

        Public responses and those for authorized clients have different names.
        """
        audience = "accepted" if is_private else "everybody"
        return cls(hashlib.sha256(f"hub:{hub} {audience} {what}".encode()).hexdigest())

    @classmethod
    def of_scope(cls, scope: str) -> Self:
        """What upstream makes public or private as a whole: `registry/repository`, or the URL of a file."""
        return cls(hashlib.sha256(f"scope:{scope}".encode()).hexdigest())

    @classmethod
    def of_url(cls, url: str) -> Self:
        """A URL. Those that differ only in interchangeable signatures have the same name (`named_url`)."""
        return cls(hashlib.sha256(f"url:{named_url(url)}".encode()).hexdigest())


@dataclass(frozen=True, slots=True)
class Resolution:
    """What a tag or URL refers to.

    Attributes:
        digest: of the manifest of a tag; None for a URL.
        size: in bytes; None if upstream does not report it.
        validator: identifies the version of a URL; None for a tag, or if upstream gives none.
        ranged: whether upstream supports `Range`.
        encoding: see `Stat`.
        seen_at: when upstream sent it, or containerd stored it, in seconds since the epoch; 0 if that is unknown.
    """

    size: int | None
    digest: Digest | None = None
    media_type: str | None = None
    validator: Validator | None = None
    last_modified: str | None = None
    ranged: bool = True
    encoding: str | None = None
    seen_at: float = field(default=0.0, compare=False)

    def agrees_with(self, other: "Resolution") -> bool:
        """Whether both refer to the same manifest or the same version of a file."""
        return (self.digest, self.validator) == (other.digest, other.validator)

    def to_json(self) -> str:
        """The format on disk and between nodes."""
        fields = {**asdict(self), "digest": str(self.digest) if self.digest else None}
        if self.encoding is None:  # Older nodes reject resolutions with unknown fields.
            del fields["encoding"]
        return json.dumps(fields)

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Parse a resolution; raises ValueError."""
        try:
            fields: dict[str, Any] = parsed(text)
            fields["digest"] = Digest.parse(fields["digest"]) if fields["digest"] else None
            fields["validator"] = Validator(**fields["validator"]) if fields["validator"] else None
            found = cls(**fields)
        except (TypeError, KeyError, AttributeError, BadRequest) as error:
            raise ValueError(f"not a resolution: {error}") from error
        if not found._is_sensible():
            raise ValueError(f"not a resolution: {text[:200]!r}")
        return found

    def _is_sensible(self) -> bool:
        """Check the types of all fields, because another node may have sent anything."""
        validator = self.validator or Validator(None, None, None)
        texts = (self.media_type, self.last_modified, self.encoding, validator.etag, validator.last_modified)
        return (
            all(text is None or (isinstance(text, str) and text.isprintable()) for text in texts)
            and all(size is None or (type(size) is int and size >= 0) for size in (self.size, validator.size))
            and isinstance(self.ranged, bool)
            and isinstance(self.seen_at, int | float)
        )
