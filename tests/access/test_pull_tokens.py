"""Which clients log in at peerd itself, and what its token is good for."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from starlette.requests import Request

from app.content.requester import Requester
from app.routes.challenges import is_local
from app.routes.node import SEEN_NODE
from app.upstream.auth.token import _SAME_PULL_SECONDS
from tests.access.in_process import LocalNode, local_node
from tests.support import made
from tests.support.origin import Origin, always, file
from tests.support.waiting import wait_until
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import basic

SECRET = basic("pod")
LAYERS = {f"/v2/team/app/blobs/{made.digest_of(data)}": data for data in (b"first", b"second")}
FIRST, SECOND = LAYERS


@pytest.fixture
def registry() -> Iterator[Origin]:
    async def token(asked: Asked, wire: Wire) -> None:
        await wire.send(response(200, b'{"token": "valid"}') if asked.authorization == SECRET else response(401))

    async def layer(asked: Asked, wire: Wire) -> None:
        refuse = always(response(401, WWW_Authenticate=f'Bearer realm="{origin.url}/token"'))
        await (file(LAYERS[asked.target]) if asked.authorization == "Bearer valid" else refuse)(asked, wire)

    with Origin.running() as origin:
        origin.at("/token", token)
        for path in LAYERS:
            origin.at(path, layer)
        yield origin


@pytest.fixture
def node(registry: Origin, tmp_path: Path) -> Iterator[LocalNode]:
    options = "--registry", f"reg.test={registry.url}", "--consent-ttl", "0s", "--mirror-timeout", "25s"
    with local_node(tmp_path, *options) as node:
        yield node


def log_in(node: LocalNode, secret: str | None = SECRET, registry: str = "reg.test") -> str:
    reply = node.ask(f"/v2/token?service={registry}", headers={"Authorization": secret} if secret else {})
    return f"Bearer {json.loads(reply.body)['token']}"


def ask(node: LocalNode, path: str = FIRST, method: str = "GET", **headers: str) -> tuple[int, str | None]:
    """The status and the challenge that containerd gets."""
    headers = {"User-Agent": "containerd/v2.2.0", "Host": "localhost:5000", **headers}
    reply = node.ask(f"{path}?ns=reg.test", method=method, headers=headers)
    return reply.status, reply.headers.get("www-authenticate")


def begin_outage(registry: Origin) -> None:
    for path in registry.paths:
        registry.at(path, always(response(500)))


@pytest.mark.parametrize(
    ("client", "host", "requester", "expected"),
    [
        ("127.0.0.1", "127.0.0.1:5000", Requester.NODE, True),
        ("::1", "[::1]:5000", Requester.NODE, True),
        ("::ffff:127.0.0.1", "localhost", Requester.NODE, True),
        ("127.0.0.1", "127.0.0.1:5000", Requester.POD, False),
        ("198.18.0.1", "127.0.0.1:5000", Requester.NODE, False),
        ("127.0.0.1", "node.test:5000", Requester.NODE, False),
        ("127.0.0.1", "localhost:1@node.test", Requester.NODE, False),
        ("127.0.0.1", "", Requester.NODE, False),
    ],
)
def test_both_ends_must_be_on_loopback(client: str, host: str, requester: Requester, expected: bool) -> None:
    scope = {"type": "http", "client": (client, 1), "server": ("198.18.0.2", 1), "headers": [(b"host", host.encode())]}
    assert is_local(Request({**scope, SEEN_NODE: Mock(access=Mock(requester=requester))})) is expected


def test_remote_containerd_logs_in_at_the_registry_and_only_once(node: LocalNode, registry: Origin) -> None:
    entries = "max-stale=0", "max-stale", "max-stale=1"
    offered = [ask(node, method="HEAD", Host="node.test", **{"Cache-Control": one})[1] for one in entries]
    assert offered == [f'Bearer realm="{registry.url}/token"', None, None]
    assert ask(node, Host="node.test", Authorization="Bearer valid") == (200, None)
    assert node.ask("/v2/token?service=reg.test", headers={"Host": "node.test"}).status == 404
    begin_outage(registry)
    wait_until(lambda: ask(node, Host="node.test") == (502, None))  # The registry's 401 is repeated for a moment.
    assert ask(node) == (401, 'Bearer realm="http://localhost:5000/v2/token",service="reg.test"')


def test_token_outlasts_a_restart_and_stands_for_its_password(node: LocalNode, registry: Origin) -> None:
    token = log_in(node)
    node.restart()
    assert ask(node, Authorization=token, Range="bytes=2-") == (206, None)
    begin_outage(registry)
    assert [ask(node, Authorization=one)[0] for one in (log_in(node), SECRET)] == [200, 200]
    assert ask(node, Authorization=log_in(node, None)) in [(401, None), (502, None)]


def test_secret_goes_to_no_other_registry(node: LocalNode, registry: Origin) -> None:
    assert ask(node, Authorization=log_in(node, registry="other.test")) == (401, None)
    assert {one.authorization for path in registry.paths for one in registry.asked_for(path)} == {None}


def test_pull_from_before_a_denial_does_not_end_it(node: LocalNode, registry: Origin) -> None:
    earlier = log_in(node)
    assert ask(node, Authorization=earlier)[0] == 200
    registry.at("/token", always(response(401)))
    time.sleep(_SAME_PULL_SECONDS)  # Only a request for a manifest shows at once that another pull has begun.
    assert ask(node, Authorization=log_in(node))[0] == 401
    assert ask(node, SECOND, Authorization=earlier)[0] == 200
    begin_outage(registry)
    assert [ask(node, path, Authorization=log_in(node))[0] for path in LAYERS] == [502, 502]
