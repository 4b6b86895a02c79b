"""The limits in docs/spec/limits.md match the code."""

import pkgutil
import re

import pytest

from tests.docs.markdown import Page

_UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "s": 1}
_ROW = re.compile(r"^\| ([^|;]+)(?:;[^|]+)? \| (\d+)(?: (KiB|MiB|s))? \|$", re.MULTILINE)
DOCUMENTED = {
    limit: int(number) * _UNITS[unit] for limit, number, unit in _ROW.findall(Page.named("docs/spec/limits.md").text)
}
# The text of each row, up to a semicolon, and the constant that enforces the limit.
CONSTANTS = {
    "Size of request headers or trailers": "app.server.limits:HEADER_BYTES_MAX",
    "Size of a request body": "app.server.restricted:REQUEST_BYTES_MAX",
    "Length of a URL behind `/blobs/`": "app.upstream.policy.url:URL_LENGTH_MAX",
    "Characters in a repository name": "app.content.reference:_REPOSITORY_LENGTH_MAX",
    "Ranges in one request": "app.routes.responses.http_range:RANGES_MAX",
    "Connections to each of `--http-addr`, `--hub-addr` and `--metrics-addr`": "app.server.limits:CONNECTIONS_MAX",
    "Memory that each connection may use for requests": "app.server.limits:OWN_BYTES",
    "Further memory that a listener's connections share": "app.server.limits:SHARED_BYTES_MAX",
    "Time to send a request": "app.server.limits:REQUEST_SECONDS",
    "Time that a connection may be idle": "app.server.limits:KEEP_ALIVE_SECONDS",
    "Time that a client may pause reading a response": "app.server.for_clients:STALLED_SECONDS",
    "Concurrent pod requests for files and layers": "app.routes.pods:REQUESTS_MAX",
    "Concurrent pod requests for manifests and lists": "app.routes.pods:DOCUMENTS_MAX",
    "Concurrent preheats": "app.admin.jobs:RUNNING_MAX",
    "References in one preheat": "app.peer_rpc.documents:REFERENCES_MAX",
    "Connections to `--peer-addr`": "app.server.limits:PEER_CONNECTIONS_MAX",
    "Concurrent TLS handshakes on `--peer-addr`": "app.server.for_peers:HANDSHAKES_MAX",
    "Time for a TLS handshake on `--peer-addr`": "app.server.for_peers:HANDSHAKE_SECONDS",
    "Size of a peer's request, with its body": "app.server.for_peers:REQUEST_BYTES_MAX",
    "Time that a peer may take to read 256 KiB": "app.server.for_peers:TAKE_SECONDS",
    "Connections to `--gossip-addr`, also before TLS": "peerd_gossip.transport.grpc_transport:CONNECTIONS_MAX",
    "Time for a TLS handshake on `--gossip-addr`": "peerd_gossip.transport.channels:CONNECT_S",
    "Concurrent gossip calls": "peerd_gossip.transport.grpc_transport:CALLS_MAX",
    "Concurrent gossip calls with one certificate": "peerd_gossip.transport.grpc_transport:MEMBER_CALLS_MAX",
    "Size of a gossip message": "peerd_gossip.replication.messages:FRAME_BYTES_MAX",
    "Entries in the member list": "peerd_gossip.replication.messages:ROSTER_MAX",
    "Credentials of one repository or URL that upstream has allowed at some time": (
        "app.access.rules.facts:PRINCIPALS_MAX"
    ),
    "Passwords of one user name among them": "app.access.rules.facts:PASSWORDS_MAX",
    "Credentials of one repository or URL that upstream has only denied": "app.access.rules.facts:PRINCIPALS_MAX",
    "Passwords that a login has rejected, which no other facts displace": "app.access.records.store:REJECTIONS_MAX",
    "Facts in one exchange with a keeper": "app.access.records.replication:FACTS_AT_ONCE",
    "Facts about content that the node does not have, in each group": "app.access.records.store:FACTS_MAX",
    "Size of a manifest": "app.content.manifest_document:DOCUMENT_SIZE_MAX",
    "Redirects for one request": "app.upstream.redirects:_REDIRECTS_MAX",
    "Concurrent chunk downloads for pods": "app.download.host_queues:POD_TRANSFERS_MAX",
    "Concurrent chunk downloads for containerd, models and all other clients": (
        "app.download.host_queues:NODE_TRANSFERS_MAX"
    ),
    "Concurrent chunk downloads from one host": "app.download.host_queues:TRANSFERS_MAX",
    "Concurrent requests for sizes, manifests and tokens": "app.upstream.transport.async_client:CONNECTIONS_MAX",
    "Concurrent responses that cannot be cached": "app.download.uncached:UNCACHED_MAX",
    "Time that a credential helper may run": "app.upstream.auth.credential_helpers:RUN_SECONDS_MAX",
    "Concurrent requests to model hubs for documents that peerd caches": "app.upstream.hub_api:REQUESTS_MAX",
    "Size of a hub document": "app.upstream.hub_api:BODY_BYTES_MAX",
    "Concurrent downloads of hub documents above 256 KiB": "app.upstream.hub_api:LARGE_BODIES_MAX",
    "Concurrent hub responses that are passed through without caching": "app.upstream.hub_api:STREAMS_MAX",
}


def test_every_limit_has_a_constant() -> None:
    assert DOCUMENTED.keys() == CONSTANTS.keys()


@pytest.mark.parametrize(("limit", "constant"), CONSTANTS.items(), ids=CONSTANTS.values())
def test_limit_matches_the_code(limit: str, constant: str) -> None:
    assert pkgutil.resolve_name(constant) == DOCUMENTED[limit]
