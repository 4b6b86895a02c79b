"""Registries and file servers with unusual behaviour that containerd and curl support."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, always, file
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

MIB = 1 << 20
CLIENTS = 20
DATA = made.content("unusual", 4 * MIB)
PATH = f"team/app/blobs/{made.digest_of(DATA)}"


class Authorities:
    """Three CAs: one trusted by the system, one set with --upstream-ca, and an unknown one.

    Each has a registry on localhost.
    """

    def __init__(self, folder: Path) -> None:
        self.handshakes: list[str] = []
        self.system, self.own, self.unknown = (Authority(folder / name, name) for name in ("system", "own", "unknown"))

    def serving(self, authority: Authority) -> AbstractContextManager[Origin]:
        """Run an origin with a certificate of this CA, and record its TLS handshakes."""
        tls = authority.server("localhost")
        tls.sni_callback = lambda *_: self.handshakes.append(authority.folder.name)
        return Origin.running(tls)


@pytest.fixture(scope="module")
def authorities(new_folder: Callable[[], Path]) -> Authorities:
    return Authorities(new_folder())


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], authorities: Authorities, origin: Origin) -> Iterator[Node]:
    with (
        authorities.serving(authorities.system) as public,
        authorities.serving(authorities.own) as private,
        authorities.serving(authorities.unknown) as unknown,
    ):
        options = ["--upstream-ca", str(authorities.own.ca), "--registry", f"origin.test={origin.url}"]
        options += ["--registry", f"project.test={origin.url}/project"]
        for name, registry in (("public.test", public), ("private.test", private), ("unknown.test", unknown)):
            registry.at(f"/v2/{PATH}", file(DATA))
            options += ["--registry", f"{name}={registry.url}"]
        system = [f"SSL_CERT_FILE={authorities.system.ca}", "SSL_CERT_DIR=/dev/null"]
        with running_alone(new_folder(), *options, around=["env", *system]) as node:
            yield node


def at_once(node: Node, targets: list[str]) -> list[int]:
    """Send requests concurrently. Returns their statuses."""
    with ThreadPoolExecutor(len(targets)) as clients:
        return [reply.status for reply in clients.map(node.ask, targets)]


@pytest.mark.parametrize("registry", ["public.test", "private.test"])
def test_system_cas_and_upstream_ca_are_trusted(node: Node, registry: str) -> None:
    assert node.ask(f"/v2/{PATH}?ns={registry}", method="HEAD").status == 200


def test_untrusted_registry_costs_one_handshake_for_each_request(node: Node, authorities: Authorities) -> None:
    digests = [made.digest_of(b"%d" % number) for number in range(CLIENTS)]
    for digest in digests:
        assert node.ask(f"/v2/team/app/blobs/{digest}?ns=unknown.test").status == 404
    assert authorities.handshakes.count("unknown") == CLIENTS


def test_registry_with_project_in_path(node: Node, origin: Origin) -> None:
    origin.at(f"/v2/project/{PATH}", file(DATA))
    assert node.ask(f"/v2/{PATH}?ns=project.test").body == DATA


def test_file_with_different_etags_behind_load_balancer(node: Node, origin: Origin) -> None:
    turn = 0

    async def script(asked: Asked, wire: Wire) -> None:
        nonlocal turn
        turn += 1
        await file(DATA, ETag=f'"{turn % 2}"', Last_Modified="Mon, 01 Jan 2024 00:00:00 GMT")(asked, wire)

    reply = node.ask(f"/blobs/{origin.at('/balanced', script)}")
    assert (reply.correct, reply.body == DATA) == (True, True)


def test_requests_to_busy_host_are_not_all_retried(node: Node, busy_origin: Origin) -> None:
    urls = [busy_origin.at(f"/busy/{number}", always(response(429))) for number in range(CLIENTS)]
    assert set(at_once(node, [f"/blobs/{url}" for url in urls])) == {503}
    assert sum(len(busy_origin.asked_for(f"/busy/{number}")) for number in range(CLIENTS)) < 2 * CLIENTS


def test_missing_digest_is_served_as_soon_as_it_is_pushed(node: Node, origin: Origin) -> None:
    path = f"/v2/team/app/blobs/{made.digest_of(b'missing')}"
    for _ in range(CLIENTS):
        assert node.ask(f"{path}?ns=origin.test").status == 404
    assert len(origin.asked_for(path)) == CLIENTS
    origin.at(path, file(b"missing"))
    assert node.ask(f"{path}?ns=origin.test").body == b"missing"
