"""Serf's RPC protocol without sockets, with bytes as Debian's serf 0.8.2 sends them."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import msgpack
import pytest

from peerd_gossip import SerfConfig, SerfError, SerfMembership, SerfUnavailable
from peerd_gossip.errors import MembershipError
from peerd_gossip.member import Member, MemberState
from peerd_gossip.membership.serf import member_of, tags_of
from peerd_gossip.membership.serf_agent import SNAPSHOT, check_tags, forget_names
from peerd_gossip.membership.serf_client import SerfClient
from peerd_gossip.membership.serf_rpc import (
    MESSAGE_BYTES_MAX,
    STRING_BYTES_MAX,
    Coordinate,
    RpcResponse,
    SerfConnection,
    SerfMember,
    StreamItem,
    coordinate_in,
    join_count_in,
    members_in,
    statistics_in,
)
from tests.gossip.mutations import mutated
from tests.gossip.nodes import refused
from tests.support.waiting import until

ME = Member("node-1", 1_700_000_000_000, "10.0.0.1:5001", "10.0.0.1:5002", "zone-1", "1.0")


def packed(*messages: object) -> bytes:
    packer = msgpack.Packer(use_bin_type=False)
    return b"".join(packer.pack(message) for message in messages)


def header(seq: int, error: str = "") -> dict[str, object]:
    return {"Error": error, "Seq": seq}


MEMBER = {
    "Addr": b"\x7f\x00\x05\x01", "DelegateCur": 5, "DelegateMax": 5, "DelegateMin": 2, "Name": "node-1.1700000000000",
    "Port": 7946, "ProtocolCur": 2, "ProtocolMax": 5, "ProtocolMin": 1, "Status": "alive", "Tags": tags_of(ME),
}  # fmt: skip
SEEN = SerfMember("node-1.1700000000000", "127.0.5.1", 7946, "alive", tags_of(ME))
COORDINATE = {"Coord": {"Adjustment": 0.0, "Error": 1.5, "Height": 1e-05, "Vec": [0.0, 3.0]}, "Ok": True}
NO_COORDINATE = {"Coord": {"Adjustment": 0.0, "Error": 0.0, "Height": 0.0, "Vec": None}, "Ok": False}
STATISTICS = {"agent": {"name": "n1.100"}, "serf": {"members": "1", "failed": "0"}, "event_handlers": {}}


@pytest.fixture
def connection() -> SerfConnection:
    """A connection that waits for the list of members."""
    connection = SerfConnection()
    connection.request("members-filtered", {})
    return connection


def test_request_uses_the_old_raw_format() -> None:
    connection = SerfConnection()
    assert connection.request("handshake", {"Version": 1}) == (
        1,
        packed({"Command": "handshake", "Seq": 1}, {"Version": 1}),
    )
    seq, data = connection.request("auth", {"AuthKey": "k" * 200})
    assert seq == 2
    assert b"\xd9" not in data.replace(b"k", b""), "str 8 is unknown to the agent's codec"


@pytest.mark.parametrize(
    ("command", "body", "read", "want"),
    [
        pytest.param("members-filtered", {"Members": [MEMBER]}, members_in, (SEEN,), id="members"),
        pytest.param("members-filtered", {"Members": None}, members_in, (), id="no members"),
        pytest.param("join", {"Num": 2}, join_count_in, 2, id="join"),
        pytest.param("get-coordinate", COORDINATE, coordinate_in, Coordinate((0.0, 3.0), 1e-05, 0.0), id="coordinate"),
        pytest.param("get-coordinate", NO_COORDINATE, coordinate_in, None, id="an unknown coordinate"),
        pytest.param("stats", STATISTICS, statistics_in, STATISTICS, id="statistics"),
    ],
)
def test_response_is_returned_once_its_body_has_arrived(
    command: str, body: object, read: Callable[[object], object], want: object
) -> None:
    connection = SerfConnection()
    seq, _ = connection.request(command, {})
    assert connection.receive(packed(header(seq))) == []
    [response] = connection.receive(packed(body))
    assert isinstance(response, RpcResponse)
    assert (response.seq, response.error, read(response.body)) == (seq, "", want)


def test_response_in_single_bytes(connection: SerfConnection) -> None:
    data = packed(header(1), {"Members": [MEMBER]})
    out = [message for byte in data for message in connection.receive(bytes([byte]))]
    assert [members_in(message.body) for message in out] == [(SEEN,)]


def test_body_after_an_error_is_ignored() -> None:
    connection = SerfConnection()
    connection.request("join", {})
    connection.request("stats")
    out = connection.receive(packed(header(1, "nobody answers"), {"Num": 0}, header(2, "Authentication required")))
    assert out == [RpcResponse(1, "nobody answers", {}), RpcResponse(2, "Authentication required", {})]


def test_stream_records_between_other_responses() -> None:
    connection = SerfConnection()
    stream, _ = connection.request("stream", {"Type": "*"})
    tags, _ = connection.request("tags", {})
    record = {"Event": "member-join", "Members": [MEMBER]}
    out = connection.receive(packed(header(stream), header(stream), record, header(tags), header(stream), record))
    assert [type(message) for message in out] == [RpcResponse, StreamItem, RpcResponse, StreamItem]
    assert members_in(out[1].body) == (SEEN,)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        pytest.param(packed(header(7)), "which was never sent", id="a response without a request"),
        pytest.param(packed({"Members": []}), "a body without a header", id="a body without a header"),
        pytest.param(
            packed(header(1), header(1)), "instead of the body of response 1", id="a header instead of a body"
        ),
        pytest.param(packed([1, 2]), "instead of a map", id="a list"),
        pytest.param(packed({"Seq": "1", "Error": ""}), "valid integer", id="a Seq that is a string"),
        pytest.param(packed({"Seq": True, "Error": ""}), "valid integer", id="a Seq that is a boolean"),
        pytest.param(packed({"Seq": 1, "Error": 5}), "valid string", id="an error that is a number"),
        pytest.param(b"\xc1", "MessagePack", id="an invalid MessagePack byte"),
        pytest.param(b"\xdb\xff\xff\xff\xff" + bytes(MESSAGE_BYTES_MAX), "MessagePack", id="a string of 4 GiB"),
        pytest.param(b"\xdd\xff\xff\xff\xff", "MessagePack", id="a list of four billion items"),
        pytest.param(
            packed({"Seq": 1, "Error": "e" * (STRING_BYTES_MAX + 1)}), "MessagePack", id="a string over the limit"
        ),
        pytest.param(b"\x91" * 100_000, "MessagePack", id="deeply nested lists"),
        pytest.param(b"HTTP/1.1 400 Bad Request\r\n", "instead of a map", id="an HTTP server"),
    ],
)
def test_invalid_data_is_an_error(data: bytes, message: str, connection: SerfConnection) -> None:
    with pytest.raises(SerfError, match=message):
        connection.receive(data)


@pytest.mark.parametrize(
    "changes",
    [{"Addr": b"\x7f"}, {"Port": "x"}, {"Name": 5}, {"Tags": [1]}, {"Tags": {"a": 1}}, {"Status": None}],
    ids=str,
)
def test_invalid_member_is_an_error(changes: dict[str, object], connection: SerfConnection) -> None:
    with pytest.raises(SerfError, match="the agent sent"):
        connection.receive(packed(header(1), {"Members": [{**MEMBER, **changes}]}))


def test_tags_may_have_any_name(connection: SerfConnection) -> None:
    tags = {"Tags": "a", "Addr": "b"}
    [response] = connection.receive(packed(header(1), {"Members": [{**MEMBER, "Tags": tags}]}))
    assert [member.tags for member in members_in(response.body)] == [tags]


def test_tag_that_is_not_utf_8_does_not_hide_the_members(connection: SerfConnection) -> None:
    [response] = connection.receive(packed(header(1), {"Members": [{**MEMBER, "Tags": {b"\xff": b"\xfe"}}, MEMBER]}))
    assert [member.tags for member in members_in(response.body)] == [{"\ufffd": "\ufffd"}, SEEN.tags]


def test_list_without_members_is_an_error(connection: SerfConnection) -> None:
    [response] = connection.receive(packed(header(1), {"Members": [{"Name": "a"}]}))
    with pytest.raises(SerfError, match="Field required"):
        members_in(response.body)


def test_round_trip_estimate() -> None:
    """As Serf's own client library computes it (coordinate/coordinate.go, DistanceTo)."""
    here, there = Coordinate((0.0, 0.0), 0.001, 0.0), Coordinate((0.003, 0.004), 0.002, 0.0)
    assert here.round_trip_to(there) == pytest.approx(0.008)
    assert here.round_trip_to(Coordinate((0.003, 0.004), 0.002, -0.003)) == pytest.approx(0.005)
    assert here.round_trip_to(Coordinate((0.003, 0.004), 0.002, -0.1)) == pytest.approx(0.008)


# Corrupt data, for the protocol and for the client over a socket


KINDS: dict[str, tuple[object, Callable[..., object]]] = {
    "members-filtered": ({"Members": [MEMBER, MEMBER]}, members_in),
    "stream": ({"Event": "member-join", "Members": [MEMBER]}, members_in),
    "join": ({"Num": 2}, join_count_in),
    "get-coordinate": (COORDINATE, coordinate_in),
    "stats": (STATISTICS, statistics_in),
    "tags": (None, dict),
}


@pytest.mark.parametrize("kind", KINDS)
def test_corrupt_responses_are_parsed_or_refused(kind: str) -> None:
    body, read = KINDS[kind]
    answer = [header(1), header(1), body] if kind == "stream" else [header(1)] if body is None else [header(1), body]
    data = packed(*answer)
    rng = random.Random(kind)
    outcomes: Counter[str] = Counter()
    for _ in range(10_000):
        connection = SerfConnection()
        connection.request(kind, {})
        try:
            for message in connection.receive(mutated(data, rng)):
                if isinstance(message, StreamItem) or (kind not in ("stream", "tags") and not message.error):
                    member_of_all(read(message.body))
            outcomes["understood"] += 1
        except SerfError:
            outcomes["refused"] += 1
    assert outcomes.total() == 10_000
    assert outcomes["refused"] > 1000


def member_of_all(read: object) -> None:
    """Convert all members, as SerfMembership does."""
    members = read if isinstance(read, tuple) else ()
    for member in members:
        found = member_of(member)
        assert found is None or isinstance(found, Member)


class FakeAgent:
    """Listens like a Serf agent, with responses defined by the test."""

    def __init__(self, answers: Callable[[str, int], bytes]) -> None:
        self._answers = answers
        self.requests: list[str] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        unpacker = msgpack.Unpacker(raw=False)
        try:
            while data := await reader.read(4096):
                unpacker.feed(data)
                for message in unpacker:
                    if "Command" in message:
                        self.requests.append(message["Command"])
                        writer.write(self._answers(message["Command"], message["Seq"]))
                        await writer.drain()
        except ConnectionError:
            pass
        finally:
            writer.close()


async def started(agent: FakeAgent) -> tuple[asyncio.Server, str]:
    server = await asyncio.start_server(agent.serve, "127.0.0.1", 0)
    return server, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_client_handles_corrupt_responses() -> None:
    rng = random.Random(9)

    def answers(command: str, seq: int) -> bytes:
        if command == "handshake":
            return packed(header(seq))
        return mutated(packed(header(seq), {"Members": [MEMBER]}), rng)

    server, address = await started(FakeAgent(answers))
    outcomes: Counter[str] = Counter()
    async with server:
        for _ in range(500):
            try:
                async with SerfClient.connected(address, timeout_s=0.02) as client:
                    await client.members()
                outcomes["understood"] += 1
            except (SerfError, SerfUnavailable) as error:
                outcomes[type(error).__name__] += 1
    assert outcomes["SerfError"] > 50
    assert outcomes["SerfUnavailable"] > 50, "a truncated response leads to a time-out"


async def test_closed_connection_fails_all_waiting_requests() -> None:
    server, address = await started(
        FakeAgent(lambda command, seq: packed(header(seq)) if command == "handshake" else b"")
    )
    async with server, SerfClient.connected(address) as client:

        async def ask() -> type[Exception]:
            with pytest.raises(SerfUnavailable) as failure:
                await client.members()
            return failure.type

        async with asyncio.TaskGroup() as tasks:
            requests = [tasks.create_task(ask()) for _ in range(3)]
            await asyncio.sleep(0)
            client._writer.write_eof()
        assert [task.result() for task in requests] == [SerfUnavailable] * 3
        with pytest.raises(SerfUnavailable):
            await client.statistics()


async def test_timeout_while_connecting_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "open_connection", lambda *_: asyncio.Event().wait())
    await refused(SerfClient.connected("127.0.0.1:1", timeout_s=0.02), SerfUnavailable, "127.0.0.1:1: timed out")


async def test_wrong_key_is_reported() -> None:
    def answers(command: str, seq: int) -> bytes:
        return packed(header(seq, "Invalid authentication token" if command == "auth" else ""))

    server, address = await started(FakeAgent(answers))
    async with server:
        await refused(
            SerfClient.connected(address, auth_key="wrong"), SerfError, "refuses the token of --serf-rpc-auth-file"
        )


# SerfMembership with a fake agent


class FakeCluster:
    """A fake agent with a member list that tests change."""

    def __init__(self) -> None:
        self.members = [MEMBER]
        self.missed: list[Member] = []  # Only other agents know these.
        self.agent = FakeAgent(self._answer)

    def add(self, member: Member, status: str = "alive") -> None:
        name = f"{member.name}.{member.life}"
        self.members = [seen for seen in self.members if seen["Name"] != name]
        self.members.append({**MEMBER, "Name": name, "Status": status, "Tags": tags_of(member)})

    def _answer(self, command: str, seq: int) -> bytes:
        if command == "members-filtered":
            return packed(header(seq), {"Members": self.members})
        if command == "join":
            for member in self.missed:
                self.add(member)
            return packed(header(seq), {"Num": 1})
        if command == "get-coordinate":
            return packed(header(seq), NO_COORDINATE)
        if command == "stats":
            return packed(header(seq), {"serf": {"members": str(len(self.members))}, "tags": tags_of(ME)})
        return packed(header(seq))


OTHER = Member("node-2", 5, "10.0.0.2:5001", "10.0.0.2:5002")


async def test_member_without_tags_is_ignored_or_has_left() -> None:
    cluster = FakeCluster()
    cluster.add(OTHER)
    cluster.members.append({**MEMBER, "Name": "somebody", "Tags": {"role": "web"}})
    reported: dict[Member, MemberState] = {}
    server, address = await started(cluster.agent)
    membership = SerfMembership(SerfConfig(rpc_addr=address))
    async with server, membership.running(ME, None, reported.__setitem__):
        assert reported == {ME: MemberState.ALIVE, OTHER: MemberState.ALIVE}
        cluster.members = [{**seen, "Tags": {}} if seen["Name"] == "node-2.5" else seen for seen in cluster.members]
        membership.heard_from(Member("new", 1, "10.0.0.9:1", "10.0.0.9:2"))
        await until(lambda: reported[OTHER] is MemberState.LEFT)
        cluster.add(OTHER)
        membership.heard_from(OTHER)
        await until(lambda: reported[OTHER] is MemberState.ALIVE)
        cluster.add(OTHER, "failed")
        membership.heard_from(Member("new", 1, "10.0.0.9:1", "10.0.0.9:2"))
        await until(lambda: reported[OTHER] is MemberState.FAILED)


async def test_member_whose_event_was_lost_is_found_by_the_next_check_of_the_counts() -> None:
    cluster = FakeCluster()
    reported: dict[Member, MemberState] = {}
    server, address = await started(cluster.agent)
    config = SerfConfig(rpc_addr=address)
    async with server, SerfMembership(config).running(ME, None, reported.__setitem__):
        await asyncio.sleep(config.timing.settle_s + config.timing.sync_s)
        cluster.add(OTHER)
        await asyncio.sleep(config.timing.sync_s + 1)
        assert reported.get(OTHER) is MemberState.ALIVE


async def test_agent_that_has_missed_a_join_asks_another_one() -> None:
    cluster = FakeCluster()
    reported: dict[Member, MemberState] = {}
    server, address = await started(cluster.agent)
    other_agent = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    cluster.add(OTHER)
    cluster.members[-1] |= {"Addr": bytes([127, 0, 0, 1]), "Port": other_agent.sockets[0].getsockname()[1]}
    membership = SerfMembership(SerfConfig(rpc_addr=address))
    async with server, other_agent, membership.running(ME, None, reported.__setitem__):
        await until(lambda: membership.searching_until < 0)
        for joins, name in enumerate(("removed", "new"), 1):
            for known in ("removed", OTHER.name, name):
                membership.expect_member(known)
            cluster.missed = [replace(OTHER, name="new")] if name == "new" else []
            await until(lambda joins=joins: cluster.agent.requests.count("join") == joins)
        await until(lambda: cluster.missed[0] in reported)
        assert membership._missed.keys() == {"removed", "new"}
        assert cluster.agent.requests.count("join") == 2


async def test_previous_incarnations_are_removed_from_serf() -> None:
    """But not those that are alive: another node may have the same name, and would return each time."""
    cluster = FakeCluster()
    previous = Member("node-1", 7, "10.0.0.1:5001", "10.0.0.1:5002")
    cluster.add(previous)
    reported: dict[Member, MemberState] = {}
    server, address = await started(cluster.agent)
    membership = SerfMembership(SerfConfig(rpc_addr=address))
    async with server, membership.running(ME, None, reported.__setitem__):
        await until(lambda: cluster.agent.requests.count("members-filtered") > 1)
        await asyncio.sleep(0.1)
        assert "force-leave" not in cluster.agent.requests
        cluster.add(previous, "failed")
        membership.heard_from(OTHER)
        await until(lambda: "force-leave" in cluster.agent.requests)
        assert set(reported) == {ME}


async def test_addresses_are_forgotten_with_their_members() -> None:
    """Each start of a node is a new member for Serf, which removes old ones after a day."""
    cluster = FakeCluster()
    cluster.add(OTHER)
    server, address = await started(cluster.agent)
    membership = SerfMembership(SerfConfig(rpc_addr=address))
    async with server, membership.running(ME, None, lambda *_: None):
        for life in range(6, 10):
            for status in ("alive", "failed"):
                cluster.add(replace(OTHER, name="node-3", life=life), status)
                read = cluster.agent.requests.count("members-filtered")
                membership.heard_from(Member("new", 1, "10.0.0.9:1", "10.0.0.9:2"))
                await until(lambda read=read: cluster.agent.requests.count("members-filtered") > read)
        assert "node-3.9" in membership._addresses, "the agent of a failed member may still run"
        cluster.members = cluster.members[:2]
        membership.heard_from(Member("new", 1, "10.0.0.9:1", "10.0.0.9:2"))
        await until(lambda: membership._addresses.keys() == {"node-2.5"})


def test_member_from_tags() -> None:
    assert member_of(SEEN) == ME


@pytest.mark.parametrize(
    "changes", [{"pn": ""}, {"pl": "x"}, {"pl": "-1"}, {"pg": "nowhere"}, {"pz": "z" * 100}], ids=str
)
def test_invalid_tags_are_ignored(changes: dict[str, str]) -> None:
    assert member_of(SerfMember("x", "127.0.0.1", 1, "alive", {**tags_of(ME), **changes})) is None


def test_tags_over_serfs_limit_are_an_error() -> None:
    check_tags(tags_of(ME))
    with pytest.raises(MembershipError, match="512"):
        check_tags(tags_of(Member("n" * 128, 1, "h" * 250 + ":1", "h" * 250 + ":2")))


def test_previous_incarnations_are_removed_from_a_snapshot(tmp_path: object) -> None:
    snapshot = tmp_path / SNAPSHOT
    other = "alive: node-10.5 10.0.0.10:7946\nclock: 7\n"
    snapshot.write_text(f"alive: node-1.5 10.0.0.1:7946\n{other}not-alive: node-1.4\n")
    forget_names(snapshot, "node-1.")
    assert snapshot.read_text() == other
    forget_names(tmp_path / "no such file", "node-1.")
