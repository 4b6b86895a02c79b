"""What nodes say about prepared images (docs/development/design.md, Formats)."""

import platform

import pytest

from app.content.digest import Digest
from app.content.reference import ImageReference
from app.prepare import formats

DIGEST = f"sha256:{'a' * 64}"
MIB = 1 << 20


def test_advertisements_about_prepared_images(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    image = ImageReference.parse(f"reg.test/team/app:v1@{DIGEST}")
    assert formats.HAS_GOALS == "has goals"
    assert formats.uses(image) == "uses reg.test/team/app on linux/arm64"
    assert formats.pulls(image) == f"pulls reg.test/team/app@{DIGEST}"
    assert formats.has_pulled(image) == f"has pulled reg.test/team/app@{DIGEST}"
    assert formats.knows(image) == f"knows reg.test/team/app@{DIGEST}"
    assert formats.needs_links(image) == f"pulling {DIGEST}"
    assert formats.has_received(Digest.parse(DIGEST), 1000) == f"has received {DIGEST} up to 1000"


def test_steps_in_which_a_pull_is_published() -> None:
    assert formats.steps_of(40 * MIB) == [16 * MIB, 32 * MIB, 40 * MIB]
    assert formats.steps_of(1024 * MIB) == [*range(32 * MIB + 1, 1024 * MIB, 32 * MIB + 1), 1024 * MIB]
