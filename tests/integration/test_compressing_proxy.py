"""Blobs from a registry behind a proxy that compresses responses although peerd does not accept that."""

import gzip
from collections.abc import Callable

import pytest

from tests.support import made
from tests.support.nodes import Node
from tests.support.oci import CONFIG, LAYER, descriptor, document
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import Script, response

pytestmark = pytest.mark.system

PART = {"Range": "bytes=20-59"}


def chunked(data: bytes) -> Script:
    body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(data), data)
    return always(response(200, body, framed=False, Transfer_Encoding="chunked", Content_Encoding="gzip"))


def read_manifest_of(layer: bytes, node: Node, origin: Origin) -> None:
    """Let the node learn the layer's size."""
    data = document(config=descriptor(CONFIG, layer), layers=[descriptor(LAYER, layer)])
    path = f"/v2/team/app/manifests/{made.digest_of(data)}"
    origin.at(path, file(data))
    assert node.ask(f"{path}?ns=origin.test").body == data


PROXIES: dict[str, Callable[[bytes], Script]] = {
    "ranges of the compressed bytes": lambda data: file(gzip.compress(data), Content_Encoding="gzip"),
    "the whole, without a length": lambda data: chunked(gzip.compress(data)),
}


@pytest.mark.parametrize("knows_size", [False, True], ids=["unknown size", "size from a manifest"])
@pytest.mark.parametrize("proxy", PROXIES)
def test_compressed_bytes_are_not_served_as_the_blob(node: Node, origin: Origin, proxy: str, knows_size: bool) -> None:
    layer = made.content(f"{proxy} {knows_size}", 200) * 250
    path = origin.blob(layer, PROXIES[proxy](layer))
    if knows_size:
        read_manifest_of(layer, node, origin)
    head = node.ask(f"{path}?ns=origin.test", method="HEAD")
    assert head.status == 404 or head.headers["content-length"] == str(len(layer))
    assert [node.ask(f"{path}?ns=origin.test", headers=headers).status for headers in (PART, {})] == [404, 404]


def test_layer_that_is_stored_with_content_encoding_is_served(node: Node, origin: Origin) -> None:
    layer = gzip.compress(made.content("stored compressed", 5000))
    path = origin.blob(layer, file(layer, Content_Encoding="gzip"))
    read_manifest_of(layer, node, origin)
    assert node.ask(f"{path}?ns=origin.test", headers=PART).body == layer[20:60]


def test_url_with_a_digest_is_served_with_its_encoding(node: Node, origin: Origin) -> None:
    layer = made.content("by URL", 200) * 250
    url = origin.at(f"/v2/team/app/blobs/{made.digest_of(layer)}", file(gzip.compress(layer), Content_Encoding="gzip"))
    reply = node.ask(f"/blobs/{url}")
    assert (reply.headers["content-encoding"], gzip.decompress(reply.body)) == ("gzip", layer)
    assert "docker-content-digest" not in reply.headers
