"""containerd on another host logs in through peerd, which forwards the registry's challenge and uses its token."""

import json

import pytest

from tests.support import made
from tests.support.nodes import Node
from tests.support.oci import MANIFEST
from tests.support.origin import Origin, always, file, manifest_file
from tests.support.wire import Reply
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

CONTAINERD = {"User-Agent": "containerd/v2.2.7", "Host": "node.test"}
LAYER = "application/vnd.oci.image.layer.v1.tar"
PODS, ANYBODYS = "Bearer the-pods", "Bearer anybodys"


@pytest.fixture(scope="module")
def options(origin: Origin) -> list[str]:
    by_name = origin.url.replace("127.0.0.1", "localhost")
    registries = f"token.test={origin.url}", f"docker.io={origin.url}", f"proxied.test={by_name}/hub"
    return [f"--registry={one}" for one in registries]


def challenge(origin: Origin, tokens: str = "anonymous", **parameters: str) -> str:
    more = "".join(f',{name}="{value}"' for name, value in parameters.items())
    return f'Bearer realm="{origin.url}/{tokens}",service="token.test"{more}'


def blob(origin: Origin, name: str, opened_by: str, *, otherwise: int = 401, tokens: str = "anonymous") -> str:
    """Create a blob that requires the token `opened_by`.

    The registry answers other tokens with `otherwise`. Returns the request target at a node.
    """
    data = made.content(name, 1000)
    path = f"/v2/team/{made.digest_of(data)[-12:]}/blobs/{made.digest_of(data)}"

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization == opened_by:
            await file(data)(asked, wire)
        elif asked.authorization is None:
            await wire.send(response(401, WWW_Authenticate=challenge(origin, tokens)))
        elif otherwise == 401:
            await wire.send(response(401, WWW_Authenticate=challenge(origin, tokens, error="invalid_token")))
        else:
            await wire.send(response(otherwise))

    origin.at("/anonymous", always(response(200, b'{"token": "anybodys"}')))
    origin.at("/refusing", always(response(401, WWW_Authenticate='Basic realm="accounts"')))
    origin.at(path, script)
    return f"{path}?ns=token.test"


def ask(node: Node, target: str, authorization: str | None = None, **headers: str) -> Reply:
    shown = {} if authorization is None else {"Authorization": authorization}
    return node.ask(target, headers={**CONTAINERD, **shown, **headers})


@pytest.mark.parametrize(
    ("otherwise", "tokens"),
    [
        pytest.param(401, "anonymous", id="the registry answers 401 to an anonymous token"),
        pytest.param(403, "anonymous", id="the registry answers 403 to an anonymous token"),
        pytest.param(401, "refusing", id="the token server gives no anonymous token"),
    ],
)
def test_containerd_gets_challenge_and_sends_token(node: Node, origin: Origin, otherwise: int, tokens: str) -> None:
    target = blob(origin, f"private {otherwise} {tokens}", PODS, otherwise=otherwise, tokens=tokens)
    refused = ask(node, target)
    assert (refused.status, refused.headers["www-authenticate"]) == (401, challenge(origin, tokens))
    assert node.ask(target, method="HEAD", headers=CONTAINERD).status == 401
    assert ask(node, target, PODS).status == 200


def test_refused_credential_gets_no_challenge(node: Node, origin: Origin) -> None:
    refused = ask(node, blob(origin, "refused", PODS), "Bearer wrong")
    assert (refused.status, refused.headers.get("www-authenticate")) == (401, None)


def test_public_image_needs_no_credential(node: Node, origin: Origin) -> None:
    assert ask(node, blob(origin, "public", ANYBODYS)).status == 200
    assert ask(node, blob(origin, "public, with a wrong token", ANYBODYS), "Bearer wrong").status == 200


def test_expired_token_for_later_range_is_401(node: Node, origin: Origin) -> None:
    refused = ask(node, blob(origin, "expired", PODS), "Bearer expired", Range="bytes=500-")
    assert refused.status == 401
    assert refused.headers["www-authenticate"] == challenge(origin, error="invalid_token")


def test_refusal_without_challenge_keeps_its_status(node: Node, origin: Origin) -> None:
    path = f"/v2/team/closed/blobs/{made.digest_of(b'no challenge')}"
    origin.at(path, always(response(403)))
    assert ask(node, f"{path}?ns=token.test").status == 403


@pytest.mark.parametrize("registry", ["docker.io", "proxied.test"])
def test_challenge_of_replacement_registry_is_not_forwarded(node: Node, origin: Origin, registry: str) -> None:
    """Otherwise containerd would send it the credential for the registry in the image name."""
    path = blob(origin, f"proxied {registry}", PODS).partition("?")[0]
    asked = path if registry == "docker.io" else path.replace("/v2/", "/v2/hub/")
    origin.at(asked, always(response(401, WWW_Authenticate=challenge(origin))))
    refused = ask(node, f"{path}?ns={registry}")
    assert (refused.status, refused.headers.get("www-authenticate")) == (401, None)
    assert origin.asked_for(asked)


def test_other_clients_get_404_instead_of_challenge(node: Node, origin: Origin) -> None:
    target = blob(origin, "for others", PODS)
    assert node.ask(target).status == 404
    assert node.ask(target, headers={"User-Agent": "docker/27.0"}).status == 404


def test_refused_layer_of_known_manifest_is_not_retried(node: Node, origin: Origin) -> None:
    target = blob(origin, "of a manifest", PODS, otherwise=403)
    path = target.partition("?")[0]
    layer = {"mediaType": LAYER, "digest": path.rpartition("/")[2], "size": 1000}
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "layers": [layer]}).encode()
    by_digest = f"{path.partition('/blobs/')[0]}/manifests/{made.digest_of(manifest)}"
    origin.at(by_digest, file(manifest, Content_Type=MANIFEST))
    assert ask(node, f"{by_digest}?ns=token.test").status == 200
    assert ask(node, target).status == 401
    assert len(origin.asked_for(path)) == 3, "a challenge, the check whether it is public, and the client's own request"


def test_cached_tag_requires_own_credential(node: Node, origin: Origin) -> None:
    """The manifest is cached, but the node first asks the registry with each client's own credential."""
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "layers": []}).encode()
    digest = made.digest_of(manifest)
    tag, by_digest = "/v2/team/app/manifests/v1", f"/v2/team/app/manifests/{digest}"

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization in (PODS, "Bearer another-pods"):
            await manifest_file(manifest)(asked, wire)
        else:
            await wire.send(response(401, WWW_Authenticate=challenge(origin)))

    for path in (tag, by_digest):
        origin.at(path, script)
    origin.at("/anonymous", always(response(200, b'{"token": "anybodys"}')))
    assert ask(node, f"{tag}?ns=token.test", PODS).body == manifest
    assert ask(node, f"{tag}?ns=token.test").status == 401
    assert ask(node, f"{tag}?ns=token.test", "Bearer wrong").status == 401
    before = len(origin.asked_for(tag)), len(origin.asked_for(by_digest))
    for _ in range(3):
        assert ask(node, f"{tag}?ns=token.test", "Bearer another-pods").body == manifest
    assert (len(origin.asked_for(tag)), len(origin.asked_for(by_digest))) == (before[0] + 3, before[1])
    assert ask(node, f"{by_digest}?ns=token.test").status == 401


@pytest.mark.parametrize("status", [400, 431])
def test_cached_tag_is_refused_for_unreadable_credential(node: Node, origin: Origin, status: int) -> None:
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "layers": [], "annotations": {}}).encode()
    tag = f"/v2/team/unreadable-{status}/manifests/v1"

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization == PODS:
            await manifest_file(manifest)(asked, wire)
        else:
            await wire.send(response(status))

    origin.at(tag, script)
    assert ask(node, f"{tag}?ns=token.test", PODS).body == manifest
    assert ask(node, f"{tag}?ns=token.test", "Bearer unreadable").status == 502


@pytest.mark.parametrize("credential", ["Basic \xff", "Bearer "])
def test_public_image_with_malformed_credential(node: Node, origin: Origin, credential: str) -> None:
    assert ask(node, blob(origin, f"malformed {credential!r}", ANYBODYS), credential).status == 200
