"""A file whose end is marked only by closing the TLS connection is complete only after a closure alert."""

import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from socket import SHUT_WR

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone
from tests.support.oci import MANIFEST, document
from tests.support.origin import Origin, then_close
from tests.support.wire import End
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, Script, Wire, response

pytestmark = pytest.mark.system

DATA = made.content("closed connections", 600_000)


@pytest.fixture(scope="module")
def authority(new_folder: Callable[[], Path]) -> Authority:
    return Authority(new_folder())


@pytest.fixture(scope="module")
def origin(authority: Authority) -> Iterator[Origin]:
    with Origin.running(authority.server("localhost")) as running:
        yield running


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], authority: Authority, origin: Origin) -> Iterator[Node]:
    options = "--upstream-ca", str(authority.ca), "--registry", f"origin.test={origin.url}"
    with running_alone(new_folder(), *options) as running:
        yield running


def without_alert(answer: bytes) -> Script:
    """A script that sends a response, and ends the connection as the kernel does for a server that has crashed."""

    async def script(_asked: Asked, wire: Wire) -> None:
        await wire.send(answer)
        wire.writer.get_extra_info("socket").shutdown(SHUT_WR)
        await wire.gone()

    return script


def test_file_with_an_alert_is_complete(node: Node, origin: Origin) -> None:
    url = origin.at("/alert", then_close(response(200, DATA, framed=False)))
    reply = node.ask(f"/blobs/{url}")
    assert (reply.end, reply.body) == (End.WHOLE, DATA)


@pytest.mark.skipif(
    ssl.create_default_context().options & ssl.OP_IGNORE_UNEXPECTED_EOF, reason="This Python hides a missing alert"
)
@pytest.mark.parametrize("headers", [{}, {"Range": "bytes=10-"}], ids=["whole", "range"])
def test_file_without_an_alert_is_not_complete(node: Node, origin: Origin, headers: dict[str, str]) -> None:
    url = origin.at(f"/cut-{len(headers)}", without_alert(response(200, DATA[:20_000], framed=False, ETag='"1"')))
    reply = node.ask(f"/blobs/{url}", headers=headers)
    assert not reply.correct


def test_file_with_a_length_needs_no_alert(node: Node, origin: Origin) -> None:
    url = origin.at("/length", without_alert(response(200, DATA[:20_000], Connection="close")))
    reply = node.ask(f"/blobs/{url}")
    assert (reply.end, reply.body) == (End.WHOLE, DATA[:20_000])


def test_manifest_needs_no_alert(node: Node, origin: Origin) -> None:
    data = document(layers=[])
    path = f"/v2/team/app/manifests/{made.digest_of(data)}"
    origin.at(path, without_alert(response(200, data, framed=False, Content_Type=MANIFEST)))
    assert node.ask(f"{path}?ns=origin.test").body == data
