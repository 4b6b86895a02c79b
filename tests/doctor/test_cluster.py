"""Which node the cluster's list names for a fault of the network, and how it tells a closed port from a stalled one."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from app.cli.authority import new_authority
from app.doctor.cluster import JOINING_SECONDS, ROUND_SECONDS, accepts
from app.doctor.neighbours import FAILURES_MIN, fault_of, neighbours_of
from app.errors import SourceError
from app.peer_rpc.calls import HEALTH
from app.peer_rpc.documents import Document, HealthProbe
from app.server.certificates import Certificates
from app.swarm.client.peer_client import NotConnected, PeerClient, PeerUnreachable
from peerd_gossip import Member, MemberState
from tests.doctor.network import Network
from tests.support.certificates import written
from tests.support.virtual_time import in_virtual_time

LASTING = (FAILURES_MIN + 1.5) * ROUND_SECONDS
"""Until a fault counts, and the neighbour has heard of it."""

CLOSED = "peers cannot reach it: connections to its peer port fail"


@pytest.mark.parametrize(("others", "expected"), [("", ""), ("a", "a"), ("abde", "bd"), ("def", "df")])
def test_neighbours_are_next_in_a_ring(others: str, expected: str) -> None:
    assert neighbours_of("c", others) == set(expected)


@in_virtual_time
async def test_closed_peer_port_is_one_finding_until_it_opens() -> None:
    network = Network("abcde")
    network.at_peer_port = lambda _, other: NotConnected() if other == "c" else None
    assert await network.findings_after((FAILURES_MIN - 0.5) * ROUND_SECONDS) == []
    assert await network.findings_after(LASTING) == [f"node c: {CLOSED} [bcd]"]
    network.at_peer_port = lambda *_: None
    assert await network.findings_after(2.5 * ROUND_SECONDS) == []


@pytest.mark.parametrize("names", ["abc", "abcdef"])
@in_virtual_time
async def test_node_that_reaches_nobody_is_named(names: str) -> None:
    network = Network(names)
    network.at_peer_port = lambda one, _: NotConnected() if one == "c" else None
    assert await network.findings_after(LASTING) == [
        "node c: it reaches no peer: connections to their peer ports fail [c]"
    ]


@in_virtual_time
async def test_node_whose_large_packets_are_dropped_is_named_and_its_port_is_not_called_closed() -> None:
    network = Network("abc")
    network.at_peer_port = lambda *pair: PeerUnreachable() if "c" in pair else None
    assert await network.findings_after(LASTING) == [
        "node c: peers cannot reach it: its peer port is open, but requests stall [ab]",
        "node c: it reaches no peer: their peer ports are open, but requests stall [c]",
    ]


@in_virtual_time
async def test_node_between_two_unreachable_ones_is_not_named() -> None:
    network = Network("abcdef")
    network.at_peer_port = lambda _, other: NotConnected() if other in "bd" else None
    assert await network.findings_after(LASTING) == [f"node b: {CLOSED} [abc]", f"node d: {CLOSED} [cde]"]


@in_virtual_time
async def test_closed_gossip_port() -> None:
    network = Network("abc")
    network.is_gossip_open = lambda _, other: other != "c"
    assert await network.findings_after(LASTING) == [
        "node c: peers cannot reach it: connections to its gossip port fail [ab]"
    ]
    network.is_gossip_open = lambda *_: False
    assert await network.findings_after(LASTING) == [
        f"node {name}: it reaches no peer: connections to their gossip ports fail [{name}]" for name in "abc"
    ]


@in_virtual_time
async def test_port_that_is_closed_on_many_nodes_is_one_finding() -> None:
    network = Network("abcd")
    network.is_gossip_open = lambda *_: False
    assert await network.findings_after(LASTING) == [
        "each reporting node: it reaches no peer: connections to their gossip ports fail [abcd]"
    ]


@in_virtual_time
async def test_missing_filter_is_a_finding_unless_the_peer_port_explains_it() -> None:
    network = Network("abc")
    network.has_filter = lambda _, other: other != "c"
    assert await network.findings_after(LASTING) == [
        "node c: peers cannot reach it: its gossip port is open, but its content list does not arrive [ab]"
    ]
    network.at_peer_port = lambda _, other: NotConnected() if other == "c" else None
    assert await network.findings_after(LASTING) == [f"node c: {CLOSED} [abc]"]


@in_virtual_time
async def test_node_that_does_not_start_again_is_one_finding() -> None:
    network = Network("abc")
    network.states["c"] = MemberState.LEFT
    assert await network.findings_after(6 * ROUND_SECONDS) == [
        "machine 10.0.0.3 (c): peerd is not running on this node, or cannot reach its peers [ab]"
    ]


@pytest.mark.parametrize(
    ("listed", "expected"),
    [("a", []), ("", ["peers: peerd finds no other node [a]"]), ("b", ["peers: peerd finds no other node [a]"])],
    ids=["the only machine", "no answer", "a seed without a node"],
)
@in_virtual_time
async def test_node_without_peers(listed: str, expected: list[str]) -> None:
    network = Network("a")
    network.listed = listed
    assert await network.findings_after(JOINING_SECONDS - 1) == []
    assert await network.findings_after(JOINING_SECONDS + 1) == expected


def test_probe_is_larger_than_a_jumbo_frame_and_is_a_valid_request() -> None:
    assert len(HealthProbe().to_json()) > 9000
    assert HEALTH.request.from_json(HealthProbe().to_json()) == Document()


@pytest.fixture
def port() -> Iterator[socket.socket]:
    """It refuses connections until it listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound


async def test_closed_port_and_stalled_handshake_are_distinguished(port: socket.socket, tmp_path: Path) -> None:
    address = f"127.0.0.1:{port.getsockname()[1]}"
    certificates = Certificates(written(tmp_path, new_authority(days=1, now=datetime.now(UTC)), "a"))
    with ThreadPoolExecutor(1) as thread, closing(PeerClient("a", certificates, thread)) as client:

        async def observe() -> tuple[bool, str]:
            with pytest.raises(SourceError) as failure:
                await client.call(Member("b", 1, address, address), HEALTH.path, bytes, b"{}", 0.01)
            return await accepts(address), fault_of(failure.value)

        assert await observe() == (False, "connection")
        port.listen()
        assert await observe() == (True, "silence")
