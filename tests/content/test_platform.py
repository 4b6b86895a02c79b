"""Platforms as people name them."""

import pytest

from app.content.manifest_document import Platform
from app.errors import BadRequest


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("linux/amd64", Platform("linux", "amd64")),
        ("linux/arm/v7", Platform("linux", "arm", "v7")),
        ("Linux/AMD64", Platform("linux", "amd64")),
        ("linux/x86_64", Platform("linux", "amd64")),
        ("linux/aarch64", Platform("linux", "arm64")),
        ("linux/armhf", Platform("linux", "arm", "v7")),
        ("arm64", Platform("linux", "arm64")),
        ("x86_64", Platform("linux", "amd64")),
        ("windows/amd64", Platform("windows", "amd64")),
        (" linux/s390x\n", Platform("linux", "s390x")),
    ],
)
def test_names_of_a_platform(text: str, expected: Platform) -> None:
    assert Platform.parse(text) == expected


@pytest.mark.parametrize("text", ["", "linux", "linux/", "/amd64", "toaster", "linux/arm/v7/x"])
def test_other_text_is_refused(text: str) -> None:
    with pytest.raises(BadRequest, match="is not a platform; expected"):
        Platform.parse(text)


def test_this_machine_has_a_platform_of_images(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.machine", lambda: "armv7l")
    assert Platform.here() == Platform("linux", "arm", "v7")
