"""Referrers and tags through a node: the real oras copies an image with all its signatures, or fails."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest

from tests.support.commands import completed
from tests.support.conda_programs import conda_folder
from tests.support.made import digest_of
from tests.support.nodes import Node, running_alone
from tests.support.oci import INDEX, blobs_of, descriptor, document
from tests.support.origin import Origin, always, file
from tests.support.ports import free_port
from tests.support.registry import AUTHORIZATION, PASSWORD, USER, Registry
from tests.support.side_by_side import side_by_side
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

SIGNATURE, SBOM = "application/vnd.test.signature+json", "application/spdx+json"
SUBJECT = f"sha256:{'1' * 64}"
EMPTY = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": []}).encode()
BASIC = 'Basic realm="tests"'


def oras(*arguments: str | Path, folder: Path | None = None) -> subprocess.CompletedProcess[str]:
    command = [conda_folder("oras") / "oras", *arguments]
    return completed(command, timeout=120, cwd=folder)


def copy(node: Node, image: str, layout: Path) -> subprocess.CompletedProcess[str]:
    return oras("copy", "-r", "--from-plain-http", "--to-oci-layout", f"{node.netloc}/{image}", f"{layout}:v1")


def publish_signed(origin: Origin, repository: str) -> tuple[str, dict[str, str]]:
    """Publish `repository:v1` with three referrers, one on each page. Returns its digest, and their types by digest.

    docker-registry has no referrers API. The repository is below the prefix `cache`, which links to next pages show.
    """
    root = f"/v2/cache/{repository}"

    def put(data: bytes, media_type: str) -> dict[str, Any]:
        digest = digest_of(data)
        origin.at(f"{root}/blobs/{digest}", file(data, Content_Type=media_type, Docker_Content_Digest=digest))
        return descriptor(media_type, data)

    def artifact(artifact_type: str, text: str, *tags: str, **fields: object) -> dict[str, Any]:
        config, layer = put(b"{}", "application/vnd.oci.empty.v1+json"), put(text.encode(), "text/plain")
        data = document(artifactType=artifact_type, config=config, layers=[layer], **fields)
        return origin.manifest(f"cache/{repository}", data, *tags)

    image = artifact("text/plain", repository, "v1")
    referrers = [
        artifact(kind, f"referrer {number}", subject=image) | {"artifactType": kind}
        for number, kind in enumerate((SIGNATURE, SBOM, SIGNATURE))
    ]

    async def pages(asked: Asked, wire: Wire) -> None:
        target = urlsplit(asked.target)
        query = dict(parse_qsl(target.query))
        wanted = [one for one in referrers if query.get("artifactType", one["artifactType"]) == one["artifactType"]]
        page = int(query.get("page", 0))
        headers = {"OCI_Filters_Applied": "artifactType"} if "artifactType" in query else {}
        if page + 1 < len(wanted):
            headers["Link"] = f'<{origin.url}{target.path}?{urlencode(query | {"page": page + 1})}>; rel="next"'
        body = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": wanted[page : page + 1]}).encode()
        await wire.send(response(200, body, Content_Type=INDEX, **headers))

    origin.at(f"{root}/referrers/{image['digest']}", pages)
    for one in referrers:
        origin.at(f"{root}/referrers/{one['digest']}", always(response(200, EMPTY, Content_Type=INDEX)))
    return image["digest"], {one["digest"]: one["artifactType"] for one in referrers}


def push_signed(registry: Registry, folder: Path) -> str:
    """Push `org/app` with three tags, and a signature, which oras lists under a tag. Returns the signature's digest."""
    (folder / "text").write_text("text")
    image, options = f"{registry.netloc}/org/app", ("--plain-http", "-u", USER, "-p", PASSWORD)
    oras("push", *options, f"{image}:v1,v2,v3", "text", folder=folder).check_returncode()
    attach = ("attach", *options, "--artifact-type", SIGNATURE, "--format", "json", f"{image}:v1", "text")
    return json.loads(oras(*attach, folder=folder).stdout)["digest"]


@pytest.fixture(scope="module")
def options(
    new_folder: Callable[[], Path], origin: Origin, registry: Registry, htpasswd_registry: Registry
) -> list[str]:
    """Options of a node that has credentials for the two private registries."""
    auth = new_folder() / "auth.json"
    credential = {"username": USER, "password": PASSWORD}
    auth.write_text(json.dumps({"auths": {"private.test": credential, "private-api.test": credential}}))
    places = {
        "api.test": f"{origin.url}/v2/cache",
        "private-api.test": origin.url,
        "tags.test": registry.url,
        "private.test": htpasswd_registry.url,
        "away.test": f"http://127.0.0.1:{free_port()}",
    }
    return ["--registry-auth", str(auth), *(f"--registry={name}={url}" for name, url in places.items())]


@pytest.fixture(scope="module")
def private_signature(new_folder: Callable[[], Path], htpasswd_registry: Registry) -> str:
    return push_signed(htpasswd_registry, new_folder())


def test_copy_has_the_referrers_of_all_pages(node: Node, origin: Origin, tmp_path: Path) -> None:
    _, referrers = publish_signed(origin, "org/paged")
    copied = copy(node, "api.test/org/paged:v1", tmp_path)
    assert copied.returncode == 0, copied.stderr
    assert referrers.keys() <= blobs_of(tmp_path).keys()


def test_filter_reaches_the_registry(node: Node, origin: Origin) -> None:
    digest, referrers = publish_signed(origin, "org/filtered")
    target, found = f"/v2/org/filtered/referrers/{digest}?ns=api.test&{urlencode({'artifactType': SIGNATURE})}", []
    for _ in range(2):
        reply = node.ask(target)
        assert (reply.headers["content-type"], reply.headers["oci-filters-applied"]) == (INDEX, "artifactType")
        found += [one["digest"] for one in json.loads(reply.body)["manifests"]]
        target = reply.headers.get("link", "").partition(">")[0].removeprefix("<")
    assert (found, target) == ([one for one, kind in referrers.items() if kind == SIGNATURE], "")
    assert not [one for one in origin.asked_for(f"/v2/cache/org/filtered/referrers/{digest}") if "ns=" in one.target]


def test_registry_without_the_api(node: Node, registry: Registry, tmp_path: Path) -> None:
    signature = push_signed(registry, tmp_path)
    copied = copy(node, "tags.test/org/app:v1", tmp_path / "copy")
    assert copied.returncode == 0, copied.stderr
    assert signature in blobs_of(tmp_path / "copy")
    listed = oras("repo", "tags", "--plain-http", "--exclude-digest-tags", f"{node.netloc}/tags.test/org/app")
    assert sorted(listed.stdout.split()) == ["v1", "v2", "v3"]


@side_by_side
@pytest.mark.parametrize("failing", ["referrers", "tag"])
@pytest.mark.parametrize("status", [403, 500])
def test_copy_fails_if_referrers_cannot_be_read(
    node: Node, origin: Origin, tmp_path: Path, failing: str, status: int
) -> None:
    repository = f"org/{failing}-{status}"
    digest, _ = publish_signed(origin, repository)
    origin.at(f"/v2/cache/{repository}/referrers/{digest}", always(response(404 if failing == "tag" else status)))
    if failing == "tag":
        origin.at(f"/v2/cache/{repository}/manifests/{digest.replace(':', '-')}", always(response(status)))
    copied = copy(node, f"api.test/{repository}:v1", tmp_path)
    assert copied.returncode != 0
    assert f"upstream answers {status}" in copied.stderr


@pytest.mark.parametrize("path", [f"referrers/{SUBJECT}", "tags/list"], ids=["referrers", "tags"])
@pytest.mark.parametrize(
    ("name", "answer", "status"),
    [
        ("unknown", response(404), 404),
        ("page", response(200, b"<html>", Content_Type="text/html"), 404),
        ("rejected", response(400), 400),
        ("private", response(401, WWW_Authenticate=BASIC), 403),
        ("huge", response(200, length=5 << 20), 502),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_status_of_a_list(*, node: Node, origin: Origin, path: str, name: str, answer: bytes, status: int) -> None:
    origin.at(f"/v2/cache/{name}/{path}", always(answer))
    assert node.ask(f"/v2/api.test/{name}/{path}").status == status


def test_unreachable_registry_is_not_a_404(node: Node) -> None:
    assert node.ask(f"/v2/away.test/app/referrers/{SUBJECT}").status == 502


def test_containerd_gets_the_challenge(node: Node, origin: Origin) -> None:
    origin.at(f"/v2/cache/login/referrers/{SUBJECT}", always(response(401, WWW_Authenticate=BASIC)))
    reply = node.ask(f"/v2/login/referrers/{SUBJECT}?ns=api.test", headers={"User-Agent": "containerd/2.4.2"})
    assert (reply.status, reply.headers["www-authenticate"]) == (401, BASIC)


def test_refused_list_does_not_refuse_pulls(node: Node, origin: Origin) -> None:
    publish_signed(origin, "unlisted")
    origin.at("/v2/cache/unlisted/tags/list", always(response(401, WWW_Authenticate=BASIC)))
    assert node.ask("/v2/api.test/unlisted/tags/list").status == 403
    assert node.ask("/v2/api.test/unlisted/manifests/v1").status == 200


def test_private_image_is_copied_with_its_signature(node: Node, private_signature: str, tmp_path: Path) -> None:
    copied = copy(node, "private.test/org/app:v1", tmp_path)
    assert copied.returncode == 0, copied.stderr
    assert private_signature in blobs_of(tmp_path)


@pytest.mark.usefixtures("private_signature")
def test_private_tags_need_the_credential_of_the_client(node: Node) -> None:
    target = "/v2/private.test/org/app/tags/list"
    assert "v1" in json.loads(node.ask(target, headers={"Authorization": AUTHORIZATION}).body)["tags"]
    assert node.ask(target).status == 403


def test_consent_upstream_ignores_the_credential_of_the_node(
    node: Node, origin: Origin, options: list[str], tmp_path: Path
) -> None:
    async def private(asked: Asked, wire: Wire) -> None:
        is_known = asked.authorization == AUTHORIZATION
        await wire.send(response(200, EMPTY) if is_known else response(401, WWW_Authenticate=BASIC))

    origin.at(f"/v2/secret/referrers/{SUBJECT}", private)
    target = f"/v2/private-api.test/secret/referrers/{SUBJECT}"
    assert node.ask(target).status == 200
    with running_alone(tmp_path, *options, "--consent", "upstream") as strict:
        assert strict.ask(target, headers={"Authorization": AUTHORIZATION}).status == 200
        assert strict.ask(target).status == 403


def test_no_pull_through_asks_for_no_list(tmp_path: Path, options: list[str], origin: Origin) -> None:
    with running_alone(tmp_path, *options, "--no-pull-through") as node:
        assert node.ask(f"/v2/api.test/closed/referrers/{SUBJECT}").status == 502
    assert not origin.asked_for(f"/v2/cache/closed/referrers/{SUBJECT}")
