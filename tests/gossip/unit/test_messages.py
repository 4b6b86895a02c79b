"""Encoding and decoding of all messages, and the refusal of invalid ones."""

import random
import zlib
from collections import Counter

import pytest

from peerd_gossip._pb import gossip_pb2 as pb
from peerd_gossip.errors import MessageRefused
from peerd_gossip.formats import BUCKETS, MemberId, key_hash
from peerd_gossip.member import Member, MemberState
from peerd_gossip.replication.messages import (
    DELTA_KEYS_MAX,
    EPOCH_MAX,
    FRAME_BYTES_MAX,
    KEYS_MAX,
    ROSTER_MAX,
    STAMPS_MAX,
    TOMBSTONES_MAX,
    Answer,
    Delta,
    DigestMessage,
    Frame,
    Greeting,
    Hello,
    Rumours,
    Stamp,
    Versions,
    Want,
    decode_frame,
    decode_greeting,
    decode_roster,
    encode_frame,
    encode_greeting,
    encode_roster,
)
from peerd_gossip.replication.store import image_of
from tests.gossip.mutations import mutated

ME = Member("me", 1_700_000_000_000, "127.0.0.1:5001", "127.0.0.1:5002", "zone-1", "1.0")
STAMPS = tuple(Stamp(MemberId(random.Random(i).getrandbits(64)), i + 1, i * i) for i in range(20))
SPARSE = image_of(STAMPS[0], map(key_hash, map(str, range(10))), 15)
FULL = image_of(STAMPS[1], map(key_hash, map(str, range(100))), 10)

FRAMES: dict[str, Frame] = {
    "hello": Hello(ME),
    "rumours": Rumours((Delta(STAMPS[0], (1, 2**64 - 1), (3,)), Delta(STAMPS[1], farewell=True)), STAMPS[2:]),
    "digest": DigestMessage(tuple(range(BUCKETS))),
    "versions": Versions(2**64 - 1, STAMPS),
    "want": Want((Stamp(MemberId(5), 0, 0), *STAMPS)),
    "answer": Answer((Delta(STAMPS[3], tuple(range(100))),), (SPARSE, FULL)),
}


@pytest.mark.parametrize("frame", FRAMES.values(), ids=FRAMES.keys())
def test_frame_round_trip(frame: Frame) -> None:
    assert decode_frame(encode_frame(frame)) == frame


def test_greeting_and_roster_round_trip() -> None:
    assert decode_greeting(encode_greeting(Greeting(ME, leaving=True))) == Greeting(ME, leaving=True)
    roster = tuple((ME, state) for state in MemberState)
    assert decode_roster(encode_roster(roster)) == roster


def test_only_sparse_filters_are_compressed() -> None:
    assert len(encode_frame(Answer(filters=(SPARSE,)))) < 300
    assert FULL.bits in encode_frame(Answer(filters=(FULL,)))


def stamps(*epochs: int, versions: int = 1) -> pb.Stamps:
    return pb.Stamps(members=range(len(epochs)), epochs=epochs, versions=[versions] * len(epochs))


def answer(**filter_: object) -> pb.Frame:
    image = {"member": 1, "epoch": 1, "version": 0, "size_log2": 10, "keys": 1, "bits": bytes(128), **filter_}
    return pb.Frame(answer=pb.Answer(filters=[pb.FilterImage(**image)]))


def member(**changes: object) -> pb.Member:
    fields = {"name": "a", "life": 1, "peer_addr": "127.0.0.1:1", "gossip_addr": "127.0.0.1:2", **changes}
    return pb.Member(**fields)


REFUSED = [
    pytest.param(pb.Frame(), "malformed", id="an empty frame"),
    pytest.param(pb.Frame(hello=pb.Hello(protocol=2, member=member())), "protocol", id="another protocol version"),
    pytest.param(pb.Frame(hello=pb.Hello(protocol=1)), "malformed", id="a Hello without a member"),
    pytest.param(
        pb.Frame(hello=pb.Hello(protocol=1, member=member(gossip_addr="nowhere"))), "malformed", id="an invalid address"
    ),
    pytest.param(pb.Frame(digest=pb.Digest(buckets=[1] * 63)), "malformed", id="a digest of too few buckets"),
    pytest.param(pb.Frame(digest=pb.Digest(buckets=[1] * 100_000)), "malformed", id="a digest of too many buckets"),
    pytest.param(
        pb.Frame(want=pb.Want(have=pb.Stamps(members=[1, 2], epochs=[1], versions=[1, 1]))),
        "malformed",
        id="columns of unequal length",
    ),
    pytest.param(pb.Frame(versions=pb.Versions(stamps=stamps(0))), "malformed", id="epoch 0 of an existing filter"),
    pytest.param(pb.Frame(rumours=pb.Rumours(haves=stamps(EPOCH_MAX + 1))), "malformed", id="an epoch over the limit"),
    pytest.param(
        pb.Frame(rumours=pb.Rumours(haves=stamps(1, versions=1 << 31))), "malformed", id="a version over the limit"
    ),
    pytest.param(pb.Frame(want=pb.Want(have=stamps(*[1] * (STAMPS_MAX + 1)))), "oversize", id="too many stamps"),
    pytest.param(
        pb.Frame(rumours=pb.Rumours(deltas=[pb.Delta(epoch=1, version=1, added=range(DELTA_KEYS_MAX + 1))])),
        "oversize",
        id="a delta with too many keys",
    ),
    pytest.param(answer(size_log2=9, bits=bytes(64)), "malformed", id="a filter below the minimum size"),
    pytest.param(answer(size_log2=21, bits=bytes(1 << 18)), "malformed", id="a filter over the maximum size"),
    pytest.param(answer(size_log2=4_000_000_000), "malformed", id="an extreme filter size"),
    pytest.param(answer(bits=bytes(127)), "malformed", id="bits that do not match the size"),
    pytest.param(answer(bits=b"", deflated=b"zlib?"), "malformed", id="invalid zlib data"),
    pytest.param(answer(bits=b"", deflated=zlib.compress(bytes(10_000_000))), "malformed", id="a decompression bomb"),
    pytest.param(answer(bits=b"", deflated=zlib.compress(bytes(128))[:-1]), "malformed", id="truncated zlib data"),
    pytest.param(
        answer(bits=b"", deflated=zlib.compress(bytes(128)) + b"x"), "malformed", id="extra bytes after zlib data"
    ),
    pytest.param(answer(tombstones=range(TOMBSTONES_MAX + 1)), "oversize", id="too many tombstones"),
    pytest.param(answer(keys=KEYS_MAX + 1), "oversize", id="a number of keys over the limit"),
    pytest.param(
        pb.Frame(
            answer=pb.Answer(
                filters=[
                    pb.FilterImage(member=i, epoch=1, size_log2=20, deflated=zlib.compress(bytes(1 << 17)))
                    for i in range(100)
                ]
            )
        ),
        "oversize",
        id="a hundred small filters that decompress to 13 MB",
    ),
]


@pytest.mark.parametrize(("frame", "reason"), REFUSED)
def test_invalid_frame_is_refused_with_a_reason(frame: pb.Frame, reason: str) -> None:
    with pytest.raises(MessageRefused) as refusal:
        decode_frame(frame.SerializeToString())
    assert refusal.value.reason == reason


def test_long_frame_is_refused() -> None:
    with pytest.raises(MessageRefused, match="oversize"):
        decode_frame(bytes(FRAME_BYTES_MAX + 1))


def test_long_roster_is_refused() -> None:
    entries = [pb.RosterEntry(member=member(), state=pb.STATE_ALIVE)] * (ROSTER_MAX + 1)
    with pytest.raises(MessageRefused, match="oversize"):
        decode_roster(pb.Roster(entries=entries).SerializeToString())


def test_unknown_member_state_is_refused() -> None:
    with pytest.raises(MessageRefused, match="malformed"):
        decode_roster(pb.Roster(entries=[pb.RosterEntry(member=member())]).SerializeToString())


@pytest.mark.parametrize("kind", [*FRAMES, "greeting", "roster"])
def test_corrupt_messages_are_parsed_or_refused(kind: str) -> None:
    rng = random.Random(kind)
    decode, data = {
        "greeting": (decode_greeting, encode_greeting(Greeting(ME))),
        "roster": (decode_roster, encode_roster(((ME, MemberState.ALIVE), (ME, MemberState.LEFT)))),
    }.get(kind, (decode_frame, encode_frame(FRAMES[kind]) if kind in FRAMES else b""))
    outcomes: Counter[str] = Counter()
    for _ in range(10_000):
        try:
            decode(mutated(data, rng))
            outcomes["parsed"] += 1
        except MessageRefused as refusal:
            outcomes[refusal.reason] += 1
    assert outcomes.total() == 10_000
    assert outcomes["malformed"] > 1000
    assert set(outcomes) <= {"parsed", "malformed", "oversize", "protocol"}
