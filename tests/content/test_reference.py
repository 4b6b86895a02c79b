"""Image references in all notations that Docker accepts (distribution/reference)."""

import pytest

from app.content.digest import Digest
from app.content.reference import FileReference, ImageReference, is_image, parse_reference
from app.errors import BadRequest
from app.routes.reference import image

DIGEST = "sha256:" + "0123456789abcdef" * 4


@pytest.mark.parametrize(
    ("typed", "full"),
    [
        pytest.param("alpine", "docker.io/library/alpine:latest", id="official image on Docker Hub"),
        pytest.param("alpine:3.20", "docker.io/library/alpine:3.20", id="with a tag"),
        pytest.param("org/app", "docker.io/org/app:latest", id="user's image on Docker Hub"),
        pytest.param("docker.io/alpine", "docker.io/library/alpine:latest", id="Docker Hub by name"),
        pytest.param("index.docker.io/org/app", "docker.io/org/app:latest", id="Docker Hub by its old name"),
        pytest.param("ghcr.io/a/b/c:tag", "ghcr.io/a/b/c:tag", id="another registry"),
        pytest.param("localhost/app", "localhost/app:latest", id="localhost is a registry"),
        pytest.param("host:5000/app", "host:5000/app:latest", id="a colon before the slash is a port"),
        pytest.param("[::1]:5000/app:v1", "[::1]:5000/app:v1", id="IPv6 address"),
        pytest.param(f"host:5000/x@{DIGEST}", f"host:5000/x@{DIGEST}", id="a digest needs no tag"),
        pytest.param(f"app:v1@{DIGEST}", f"docker.io/library/app:v1@{DIGEST}", id="tag next to a digest is kept"),
    ],
)
def test_image_reference_is_completed(typed: str, full: str) -> None:
    reference = ImageReference.parse(typed)
    assert str(reference) == full
    assert ImageReference.parse(full) == reference


def test_digest_takes_precedence_over_the_tag() -> None:
    assert ImageReference.parse(f"app:v1@{DIGEST}").location.reference == Digest.parse(DIGEST)
    assert ImageReference.parse("app:v1").location.reference == "v1"


@pytest.mark.parametrize(
    "typed",
    [
        "",
        ":tag",
        "a" * 256,
        "/app",
        "app:v1/x",
        "a//b",
        "a/../b",
        "app:",
        "app:-x",
        "app@sha256:12",
        "a b",
        "host/",
        "app@",
    ],
)
def test_invalid_image_reference_is_refused(typed: str) -> None:
    with pytest.raises(BadRequest):
        ImageReference.parse(typed)


@pytest.mark.parametrize("text", [DIGEST, DIGEST[:19]], ids=["complete", "shortened"])
def test_digest_without_an_image_is_refused(text: str) -> None:
    with pytest.raises(BadRequest, match="all 64 digits"):
        ImageReference.parse(text)


def test_url_is_not_an_image_reference() -> None:
    assert isinstance(parse_reference("https://example.local/x"), FileReference)
    assert isinstance(parse_reference("example.local/x"), ImageReference)


@pytest.mark.parametrize(
    "name", ["hf.co/Org/Model-7B_-_GGUF", "QUAY.io/Org/app", "Docker.io/alpine", "host:5000/UPPER"]
)
def test_commands_and_requests_agree_about_capitals(name: str) -> None:
    reference = ImageReference.parse(name)
    assert (reference.registry, reference.repository) == image(name, None)
    assert reference.repository.endswith(name.partition("/")[2])


@pytest.mark.parametrize("name", ["alpine", "org/app", "reg.test/app:v1", f"reg.test:5000/a/b@{DIGEST}"])
def test_skopeos_prefix_names_the_same_image(name: str) -> None:
    assert parse_reference(f"docker://{name}") == ImageReference.parse(name)


@pytest.mark.parametrize("text", ["oci://reg.test/chart:1", "ftp://host/a/b", "hf://a/b/c"])
def test_error_for_another_scheme_names_all_kinds_of_references(text: str) -> None:
    with pytest.raises(BadRequest, match=r"is not an image, an http\(s\) URL or a model"):
        parse_reference(text)


@pytest.mark.parametrize("typed", ["MyHost/app", "localhost/app", "org/app", "docker://hf.co/Org/Model"])
def test_text_of_a_reference_names_the_same_image(typed: str) -> None:
    assert parse_reference(str(parse_reference(typed))) == parse_reference(typed)


def test_only_an_image_may_follow_the_prefix_of_skopeo() -> None:
    with pytest.raises(BadRequest):
        parse_reference("docker://https://files.test/a")


@pytest.mark.parametrize(
    ("wanted", "name", "is_meant"),
    [
        ("alpine", "docker.io/library/alpine:3", True),
        ("alpine:4", "docker.io/library/alpine:3", False),
        ("R.test/app:1", "r.test/app:1", True),
        ("r.test/app", "r.test/app-two:1", False),
        ("r.test/app@sha256:ab", "r.test/app:1", True),
        ("r.test/app@sha256:ab", None, False),
        ("sha256:ab", None, True),
        ("sha256:ac", "r.test/app:1", False),
    ],
)
def test_image_that_a_user_means(wanted: str, name: str | None, *, is_meant: bool) -> None:
    assert is_image(wanted, name, "sha256:abcd") is is_meant
