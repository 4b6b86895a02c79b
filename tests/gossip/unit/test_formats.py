"""What members send each other (docs/development/design.md, Formats).

The hashes of keys and members are pinned in `test_bloom` and `test_roster`.
"""

import pytest

from peerd_gossip import formats
from peerd_gossip.filters.bloom import Bloom
from peerd_gossip.formats import MemberId
from peerd_gossip.member import Member, MemberState
from peerd_gossip.membership.serf import member_of, tags_of
from peerd_gossip.membership.serf_rpc import SerfMember
from peerd_gossip.replication import messages
from peerd_gossip.replication.messages import (
    Answer,
    Delta,
    DigestMessage,
    FilterImage,
    Frame,
    Greeting,
    Hello,
    Rumours,
    Stamp,
    Versions,
    Want,
)
from peerd_gossip.replication.versions import VersionVector

MEMBER = Member("n", 7, "p:1", "g:2", "z", "v")
STAMP = Stamp(MemberId(0x0123456789ABCDEF), 2, 3)
DELTA = Delta(STAMP, added=(4,), withdrawn=(5,), farewell=True)

FRAMES: list[tuple[Frame, str]] = [
    (Hello(MEMBER), "0a19080112150a016e10071a03703a312203673a322a017a320176"),
    (
        Rumours((DELTA,), (STAMP,)),
        "12370a2309efcdab896745230110021803220804000000000000002a080500000000000000300112100a08efcdab89674523011201021a0103",
    ),
    (DigestMessage((1,) * 64), "1a83040a8004" + "0100000000000000" * 64),
    (Versions(6, (STAMP,)), "221b09060000000000000012100a08efcdab89674523011201021a0103"),
    (Want((STAMP,)), "2a120a100a08efcdab89674523011201021a0103"),
    (
        Answer((DELTA,), (FilterImage(STAMP, 10, 100, b"\x5a" * 128, (8,)),)),
        "32c6010a2309efcdab896745230110021803220804000000000000002a0805000000000000003001129e0109efcdab896745230110021803200a2864328001"
        + "5a" * 128
        + "42080800000000000000",
    ),
]


@pytest.mark.parametrize(("frame", "sent"), FRAMES, ids=[type(frame).__name__ for frame, _ in FRAMES])
def test_frame(frame: Frame, sent: str) -> None:
    assert messages.encode_frame(frame).hex() == sent
    assert messages.decode_frame(bytes.fromhex(sent)) == frame


def test_every_frame_is_pinned() -> None:
    assert {type(frame) for frame, _ in FRAMES} == set(Frame.__args__)


def test_compressed_filter_is_read() -> None:
    answer = Answer(filters=(FilterImage(STAMP, 10, 1, b"\x01" + bytes(127)),))
    sent = "3221121f09efcdab896745230110021803200a28013a0c789c63641858000001000002"
    assert messages.decode_frame(bytes.fromhex(sent)) == answer


def test_greeting() -> None:
    sent = "080112150a016e10071a03703a312203673a322a017a3201761801"
    assert messages.encode_greeting(Greeting(MEMBER, leaving=True)).hex() == sent
    assert messages.decode_greeting(bytes.fromhex(sent)) == Greeting(MEMBER, leaving=True)


@pytest.mark.parametrize("state", MemberState)
def test_roster(state: MemberState) -> None:
    number = {"ALIVE": "01", "FAILED": "02", "LEFT": "03"}[state.name]
    sent = f"0a190a150a016e10071a03703a312203673a322a017a32017610{number}"
    assert messages.encode_roster(((MEMBER, state),)).hex() == sent
    assert messages.decode_roster(bytes.fromhex(sent)) == ((MEMBER, state),)


def test_bits_of_a_filter() -> None:
    bits = Bloom.of([formats.key_hash("url:1")], 10).bits
    assert {position: byte for position, byte in enumerate(bits) if byte} == {
        5: 1,
        19: 128,
        35: 1,
        50: 16,
        66: 16,
        83: 2,
        118: 4,
    }
    assert formats.PROBES == 7


def test_checksums_of_versions() -> None:
    vector = VersionVector()
    vector.set(STAMP)
    vector.set(Stamp(MEMBER.id, 1, 1))
    assert {bucket: checksum for bucket, checksum in enumerate(vector.sums()) if checksum} == {
        21: 0x71DE14066F4762F6,
        47: 0x984F53A8066BA8E9,
    }


def test_serf_tags() -> None:
    tags = {"pn": "n", "pl": "7", "pp": "p:1", "pg": "g:2", "pz": "z", "pv": "v"}
    assert tags_of(MEMBER) == tags
    assert member_of(SerfMember("n.7", "127.0.0.1", 7946, "alive", tags)) == MEMBER


def test_names() -> None:
    assert formats.EXCHANGE == "/peerd.gossip.v1.Gossip/Exchange"
    assert formats.GREET == "/peerd.gossip.v1.Gossip/Greet"
    assert formats.tls_name("node-1") == "node-1.peerd"
