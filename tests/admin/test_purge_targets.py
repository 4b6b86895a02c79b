"""Tests of `targets`: how references, digests and URLs are parsed and displayed."""

import pytest

from app.admin.purge_targets import parse_target
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.reference import FileReference, ImageReference, parse_reference
from app.errors import BadRequest

DIGEST = "sha256:" + "ab" * 32


@pytest.mark.parametrize(
    ("text", "kind", "displayed"),
    [
        pytest.param(
            "alpine", ImageReference, "docker.io/library/alpine:latest", id="a bare name is an image of Docker Hub"
        ),
        pytest.param("host:5000/app:v1", ImageReference, "host:5000/app:v1", id="an image with registry and tag"),
        pytest.param(f"ghcr.io/app@{DIGEST}", ImageReference, f"ghcr.io/app@{DIGEST}", id="an image by digest"),
        pytest.param(DIGEST, ContentKey, DIGEST, id="a digest is a key"),
        pytest.param(f"{DIGEST}@Host:5000", ContentKey, f"{DIGEST}@host:5000", id="parts that only claim a digest"),
        pytest.param("url:" + "0" * 64, ContentKey, "url:" + "0" * 64, id="the key of a file"),
        pytest.param(
            "https://host/a?sig=secret", FileReference, "https://host/…6a50dc85?…", id="a URL, shown without its query"
        ),
        pytest.param(
            "https://me:secret@host/a", FileReference, "https://host/…6a50dc85", id="a URL, shown without its password"
        ),
    ],
)
def test_targets_are_parsed_by_kind(text: str, kind: type, displayed: str) -> None:
    target = parse_target(text)
    assert isinstance(target, kind)
    assert str(target) == displayed
    assert "secret" not in repr(target)


@pytest.mark.parametrize(
    "text", ["", "Not An Image", "https://", "https://ho st/", "http://[::1/x", "sha256:short", "app:ta g"]
)
def test_invalid_targets_are_rejected(text: str) -> None:
    with pytest.raises(BadRequest):
        parse_target(text)


def test_a_cache_key_cannot_be_pulled() -> None:
    with pytest.raises(BadRequest):
        parse_reference(DIGEST)


def test_a_digest_takes_precedence_over_the_tag() -> None:
    image = parse_reference(f"host/app:v1@{DIGEST}")
    assert isinstance(image, ImageReference)
    assert image.location.reference == Digest.parse(DIGEST)
