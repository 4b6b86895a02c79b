"""Platforms of images: `linux/amd64`, `linux/arm/v7`."""

import platform
from dataclasses import dataclass
from typing import Annotated, Final, Self

from pydantic import BeforeValidator

from app.content.json_text import validated
from app.errors import BadRequest

# Other names that people and `uname -m` use (containerd, platforms/database.go, normalizeArch).
_ARCHITECTURES: Final = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "i386": "386",
    "i686": "386",
    "aarch64": "arm64",
    "armhf": "arm/v7",
    "armv7l": "arm/v7",
    "armel": "arm/v6",
    "armv6l": "arm/v6",
}
# Those that can be named without `linux/`.
_KNOWN: Final = {"amd64", "arm", "arm64", "386", "ppc64le", "s390x", "riscv64", "loong64", "mips64le"}
# The variant if none is named.
_USUAL_VARIANT: Final = {"arm64": "v8", "arm": "v7"}


@dataclass(frozen=True, slots=True)
class Platform:
    """Operating system, architecture and variant."""

    os: str
    architecture: str
    variant: Annotated[str, BeforeValidator(lambda variant: str(variant or ""))] = ""  # In JSON, it may be null.

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `os/architecture[/variant]`, or an architecture of Linux; raises BadRequest."""
        parts = text.strip().lower().split("/")
        if len(parts) == 1 and _ARCHITECTURES.get(parts[0], parts[0]).partition("/")[0] in _KNOWN:
            parts.insert(0, "linux")
        if len(parts) not in {2, 3} or not all(parts):
            raise BadRequest(f"{text!r} is not a platform; expected linux/amd64 or linux/arm/v7")
        architecture, _, variant = _ARCHITECTURES.get(parts[1], parts[1]).partition("/")
        return cls(parts[0], architecture, parts[2] if len(parts) == 3 else variant)

    @classmethod
    def here(cls) -> Self:
        """The platform of this machine. Always Linux, because that is what containers see."""
        return cls.parse(f"linux/{platform.machine()}")

    def runs(self, other: "Platform") -> bool:
        """Whether `other` is the same platform. A missing variant means the usual one."""
        return self.spelled_out == other.spelled_out

    @property
    def spelled_out(self) -> tuple[str, str, str]:
        """Operating system, architecture, and the variant or the usual one if none is named."""
        return self.os, self.architecture, self.variant or _USUAL_VARIANT.get(self.architecture, "")

    @classmethod
    def of_json(cls, fields: object) -> Self | None:
        """The platform in a descriptor or in an image's configuration; None if it is missing or invalid."""
        try:
            return validated(cls, fields)
        except ValueError:
            return None

    def __str__(self) -> str:
        return "/".join(part for part in (self.os, self.architecture, self.variant) if part)
