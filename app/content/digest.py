"""Digests such as `sha256:e3b0…` (OCI image-spec, Content Descriptors, "Digests"), and their hash functions."""

import hashlib
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self, cast

from app.errors import BadRequest

if TYPE_CHECKING:
    from hashlib import _Hash

# image-spec: algorithm ":" encoded. Both registered algorithms have a fixed number of lower-case hexadecimal digits.
_HEX_LENGTH = {"sha256": 64, "sha512": 128}
_HEX = re.compile(r"[0-9a-f]+")


@dataclass(frozen=True, slots=True)
class Digest:
    """`algorithm:hex`, e.g. `sha256:e3b0…`. Checked on creation, so every instance is valid."""

    algorithm: str
    hex: str

    def __post_init__(self) -> None:
        """Raise BadRequest for an unknown algorithm or a wrong number of digits."""
        length = _HEX_LENGTH.get(self.algorithm)
        if length is None:
            msg = f"unknown digest algorithm {self.algorithm[:32]!r}; expected sha256 or sha512"
            raise BadRequest(msg, code="DIGEST_INVALID")
        if len(self.hex) != length or not _HEX.fullmatch(self.hex):
            msg = f"a {self.algorithm} digest has {length} lower-case hexadecimal digits, not {self.hex[:136]!r}"
            raise BadRequest(msg, code="DIGEST_INVALID")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a text such as `sha256:e3b0…`. Raises BadRequest if it is not a valid digest."""
        algorithm, colon, encoded = text.partition(":")
        if not colon:
            raise BadRequest(
                f"{text[:136]!r} is not a digest: expected an algorithm first, as in sha256:…", code="DIGEST_INVALID"
            )
        return cls(algorithm, encoded)

    @classmethod
    def if_valid(cls, text: str) -> Self | None:
        """Parse a digest. Returns None if it is invalid, or has an algorithm that peerd cannot verify."""
        try:
            return cls.parse(text)
        except BadRequest:
            return None

    @classmethod
    def of(cls, data: bytes, algorithm: str = "sha256") -> Self:
        """Hash `data`, and return its digest."""
        return cls(algorithm, hashlib.new(algorithm, data).hexdigest())

    def hasher(self) -> _Hash:
        """Return a new hash object for this digest's algorithm."""
        return cast("_Hash", hashlib.new(self.algorithm))

    def __str__(self) -> str:
        return f"{self.algorithm}:{self.hex}"
