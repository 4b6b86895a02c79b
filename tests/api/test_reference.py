"""The image that path, query and headers of a request refer to."""

import pytest

from app.errors import BadRequest
from app.routes.reference import image

LONG = "a/" * 127 + "a"


@pytest.mark.parametrize(
    ("name", "namespace", "expected"),
    [
        pytest.param("org/app", None, "None org/app", id="no registry"),
        pytest.param("app", None, "None app", id="one component"),
        pytest.param("my.app", None, "None my.app", id="one component with a dot is a repository"),
        pytest.param("quay.io/org/app", None, "quay.io org/app", id="a dot"),
        pytest.param("host:5000/app", None, "host:5000 app", id="a port"),
        pytest.param("host.test_5000/app", None, "host.test:5000 app", id="a port as CRI-O can write it"),
        pytest.param(
            "host.test_5000/app",
            "host.test:5000",
            "host.test:5000 app",
            id="a port as CRI-O can write it, with a namespace",
        ),
        pytest.param(
            "my.team_2024/app", "ghcr.io", "ghcr.io my.team_2024/app", id="a repository that looks like host and port"
        ),
        pytest.param("team_2024/app", None, "None team_2024/app", id="a repository with an underscore"),
        pytest.param("[::1]:5000/app", None, "[::1]:5000 app", id="an IPv6 address"),
        pytest.param("localhost/app", None, "localhost app", id="localhost"),
        pytest.param("LocalHost/app", None, "localhost app", id="localhost in other letter case"),
        pytest.param("QUAY.io/org/app", None, "quay.io org/app", id="a registry in other letter case"),
        pytest.param("docker.io/alpine", None, "docker.io library/alpine", id="an official image"),
        pytest.param("docker.io/library/alpine", None, "docker.io library/alpine", id="an official image in full"),
        pytest.param("index.docker.io/alpine", None, "docker.io library/alpine", id="Docker Hub's other name"),
        pytest.param("quay.io/org/app", "quay.io", "quay.io org/app", id="path and namespace agree, as BuildKit's"),
        pytest.param("quay.io/org/app", "Quay.io", "quay.io org/app", id="they agree in other letter case"),
        pytest.param("docker.io/alpine", "docker.io", "docker.io library/alpine", id="they agree on Docker Hub"),
        pytest.param("host.test_443/app", "host.test:443", "host.test app", id="they agree on the port of https"),
        pytest.param("my.org/app", "ghcr.io", "ghcr.io my.org/app", id="a repository with a dot"),
        pytest.param("my__org.x/app", "ghcr.io", "ghcr.io my__org.x/app", id="a repository that cannot be a host"),
        pytest.param("docker.io/library/a", "harbor.test", "harbor.test docker.io/library/a", id="a proxy project"),
        pytest.param("library/alpine", "docker.io", "docker.io library/alpine", id="containerd"),
        pytest.param("hf.co/Org/Model-7B_-_GGUF", None, "hf.co Org/Model-7B_-_GGUF", id="a model"),
    ],
)
def test_image_of_a_request(name: str, namespace: str | None, expected: str) -> None:
    registry, repository = image(name, namespace)
    assert f"{registry} {repository}" == expected


@pytest.mark.parametrize(
    ("name", "namespace"),
    [
        pytest.param("org/my app", None, id="a space"),
        pytest.param("org/app?x", None, id="a query"),
        pytest.param("org/../app", None, id="a parent folder in the middle"),
        pytest.param("org/%2e%2e/app", None, id="an escape"),
        pytest.param("quay.io/", None, id="nothing behind a registry"),
        pytest.param("../app", None, id="a parent folder"),
        pytest.param("a@b.test/app", None, id="a user's name"),
        pytest.param("host:port/app", None, id="a port that is not a number"),
        pytest.param("org/app", "https://quay.io", id="a URL as namespace"),
        pytest.param(f"quay.io/{LONG}{LONG}", None, id="a repository that is too long"),
    ],
)
def test_invalid_names_are_refused(name: str, namespace: str | None) -> None:
    with pytest.raises(BadRequest):
        image(name, namespace)
