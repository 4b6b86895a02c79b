"""Identifies versions of a file by the response headers `ETag` and `Last-Modified` (RFC 9110, section 8.8)."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from app.content.json_text import Count

# MD5 at S3 and Google Cloud Storage, SHA-1 at Artifactory and Nexus, SHA-256 at registries; and
# Azure Storage's time of the write, in units of 100 ns.
_UNIQUE = re.compile(r'[0-9a-fA-F]{32}|^"?0x[0-9A-F]{15}"?$')


@dataclass(frozen=True, slots=True)
class Validator:
    """A strong ETag, or the time of the last change together with the size in bytes.

    A weak ETag promises the same meaning, not the same bytes (RFC 9110, section 8.8.1), so it is not used.
    """

    etag: str | None
    last_modified: str | None
    size: Count | None

    @classmethod
    def of_headers(cls, headers: Mapping[str, str], size: int | None) -> Self | None:
        """The validator in the headers of a response; None if there is none that can be trusted.

        `headers` must be case-insensitive. `size` is the size of the whole file, not of the response.
        """
        etag = headers.get("ETag")
        if etag and not etag.startswith("W/"):
            return cls(etag, None, None)
        last_modified = headers.get("Last-Modified")
        if last_modified and size is not None:
            return cls(None, last_modified, size)
        return None

    @property
    def is_unique(self) -> bool:
        """Whether other bytes have another ETag. Others, such as nginx's time and size, can be equal by chance."""
        return self.etag is not None and _UNIQUE.search(self.etag) is not None

    def __str__(self) -> str:
        return self.etag if self.etag is not None else f"{self.last_modified}/{self.size}"
