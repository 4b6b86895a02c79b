"""The messages that members exchange, with their encoding and their limits.

Only this module uses protobuf. `decode_frame` and the other decoders return frozen values that satisfy all limits
below. For other input they raise MessageRefused with a label for the counter: `malformed` (not protobuf, columns of
unequal length, contradictory sizes, numbers out of range), `oversize` (more than a message may contain) or `protocol`
(another protocol version).

`peerd_gossip.formats` says what a change of the encoding must respect.
"""

import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from google.protobuf.message import DecodeError

from peerd_gossip._pb import gossip_pb2 as pb
from peerd_gossip.errors import MessageRefused
from peerd_gossip.filters.bloom import SIZE_LOG2_MAX, SIZE_LOG2_MIN
from peerd_gossip.formats import BUCKETS, PROTOCOL, MemberId
from peerd_gossip.member import Member, MemberState

FRAME_BYTES_MAX = 1 << 20
STAMPS_MAX = 20_000
DELTAS_MAX = 10_000
DELTA_KEYS_MAX = 8192
FILTERS_MAX = 1024
ANSWER_BITS_BYTES_MAX = 4 << 20  # all filters in one frame together, decompressed
TOMBSTONES_MAX = 1 << 16
ROSTER_MAX = 10_000
EPOCH_MAX = (1 << 31) - 1
VERSION_MAX = (1 << 31) - 1
KEYS_MAX = 1 << 31

_DEFLATE_FILL_MAX = 0.3  # in a fuller filter the bits are nearly random, and zlib saves less than 12 %
_STATES = {
    MemberState.ALIVE: pb.STATE_ALIVE,
    MemberState.FAILED: pb.STATE_FAILED,
    MemberState.LEFT: pb.STATE_LEFT,
}
_STATES_BY_NUMBER = {int(number): state for state, number in _STATES.items()}


class Stamp(NamedTuple):
    """Identifies one state of a member's filter, by its epoch and its version within that epoch.

    The epoch grows each time that the member builds a whole new filter, and the version grows with each change in
    between. Of two stamps of the same member, the greater stamp is newer. Epoch 0 means that there is no filter.
    """

    member: MemberId
    epoch: int
    version: int


@dataclass(frozen=True, slots=True)
class Delta:
    """A change of a member's filter, from `stamp.version - 1` to `stamp.version`.

    `farewell` says that the member leaves, so that no further deltas follow.
    """

    stamp: Stamp
    added: tuple[int, ...] = ()
    withdrawn: tuple[int, ...] = ()
    farewell: bool = False


@dataclass(frozen=True, slots=True)
class FilterImage:
    """A member's whole filter at one version. `bits` are the uncompressed bytes, as in `Bloom.bits`."""

    stamp: Stamp
    size_log2: int
    keys: int
    bits: bytes
    tombstones: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame in each direction of a stream, which identifies the sender."""

    member: Member


@dataclass(frozen=True, slots=True)
class Rumours:
    """Changes of filters that a member passes on without being asked.

    `deltas` has small changes with their keys. Other changes are only announced: `haves` has the filter's new version,
    and the receiver requests the data if it lacks that version.
    """

    deltas: tuple[Delta, ...] = ()
    haves: tuple[Stamp, ...] = ()


@dataclass(frozen=True, slots=True)
class DigestMessage:
    """Starts a push/pull, in which two members compare their versions of all filters.

    The filters are divided into BUCKETS groups by member id. `buckets` has one checksum for each group: the XOR of the
    hashes (`stamp_hash`) of all filter versions in the group.
    """

    buckets: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Versions:
    """The reply to a DigestMessage: the sender's filter versions in each group (bucket) whose checksum differs.

    `buckets` is a bit mask of those buckets.
    """

    buckets: int
    stamps: tuple[Stamp, ...]


@dataclass(frozen=True, slots=True)
class Want:
    """Requests the changes of filters since the versions in `have`. A stamp with epoch 0 requests the whole filter."""

    have: tuple[Stamp, ...]


@dataclass(frozen=True, slots=True)
class Answer:
    """Changes and whole filters that the receiver has requested, or that a comparison of versions shows it lacks."""

    deltas: tuple[Delta, ...] = ()
    filters: tuple[FilterImage, ...] = ()


Message = Rumours | DigestMessage | Versions | Want | Answer
Frame = Hello | Message


@dataclass(frozen=True, slots=True)
class Greeting:
    """The request with which a node introduces itself to another node. If `leaving` is set, the sender is stopping."""

    member: Member
    leaving: bool = False


Roster = tuple[tuple[Member, MemberState], ...]
"""The answer to a greeting: the members that a node knows, each with its state."""


# Encoding


def encode_frame(frame: Frame) -> bytes:
    """Return the frame as bytes for the wire."""
    match frame:
        case Hello(member):
            out = pb.Frame(hello=pb.Hello(protocol=PROTOCOL, member=_member(member)))
        case Rumours(deltas, haves):
            out = pb.Frame(rumours=pb.Rumours(deltas=map(_delta, deltas), haves=_stamps(haves) if haves else None))
        case DigestMessage(buckets):
            out = pb.Frame(digest=pb.Digest(buckets=buckets))
        case Versions(buckets, stamps):
            out = pb.Frame(versions=pb.Versions(buckets=buckets, stamps=_stamps(stamps)))
        case Want(have):
            out = pb.Frame(want=pb.Want(have=_stamps(have)))
        case Answer(deltas, filters):
            out = pb.Frame(answer=pb.Answer(deltas=map(_delta, deltas), filters=map(_image, filters)))
    return out.SerializeToString()


def encode_greeting(greeting: Greeting) -> bytes:
    """Return the greeting as bytes for the wire."""
    return pb.Greeting(protocol=PROTOCOL, member=_member(greeting.member), leaving=greeting.leaving).SerializeToString()


def encode_roster(roster: Roster) -> bytes:
    """Return the roster as bytes for the wire, with at most ROSTER_MAX members."""
    entries = [pb.RosterEntry(member=_member(m), state=_STATES[s]) for m, s in roster[:ROSTER_MAX]]
    return pb.Roster(entries=entries).SerializeToString()


def _member(member: Member) -> pb.Member:
    return pb.Member(
        name=member.name,
        life=member.life,
        peer_addr=member.peer_addr,
        gossip_addr=member.gossip_addr,
        zone=member.zone,
        version=member.version,
    )


def _stamps(stamps: Sequence[Stamp]) -> pb.Stamps:
    return pb.Stamps(
        members=[s.member for s in stamps], epochs=[s.epoch for s in stamps], versions=[s.version for s in stamps]
    )


def _delta(delta: Delta) -> pb.Delta:
    return pb.Delta(
        member=delta.stamp.member,
        epoch=delta.stamp.epoch,
        version=delta.stamp.version,
        added=delta.added,
        withdrawn=delta.withdrawn,
        farewell=delta.farewell,
    )


def _image(image: FilterImage) -> pb.FilterImage:
    out = pb.FilterImage(
        member=image.stamp.member,
        epoch=image.stamp.epoch,
        version=image.stamp.version,
        size_log2=image.size_log2,
        keys=image.keys,
        tombstones=image.tombstones,
    )
    if int.from_bytes(image.bits, "little").bit_count() < _DEFLATE_FILL_MAX * (1 << image.size_log2):
        out.deflated = zlib.compress(image.bits, 6)
    else:
        out.bits = image.bits
    return out


# Decoding


def decode_frame(data: bytes) -> Frame:
    """Parse a frame; raises MessageRefused if it is invalid."""
    _check_count("a frame of {} bytes", len(data), FRAME_BYTES_MAX)
    frame = pb.Frame()
    _parse(frame, data)
    match frame.WhichOneof("kind"):
        case "hello":
            _check_protocol(frame.hello.protocol)
            return Hello(_member_from(frame.hello.member))
        case "rumours":
            return Rumours(_deltas_from(frame.rumours.deltas), _stamps_from(frame.rumours.haves))
        case "digest":
            if len(frame.digest.buckets) != BUCKETS:
                raise MessageRefused("malformed", f"a digest of {len(frame.digest.buckets)} buckets, not {BUCKETS}")
            return DigestMessage(tuple(frame.digest.buckets))
        case "versions":
            return Versions(frame.versions.buckets, _stamps_from(frame.versions.stamps))
        case "want":
            return Want(_stamps_from(frame.want.have, epoch_min=0))
        case "answer":
            return Answer(_deltas_from(frame.answer.deltas), _images_from(frame.answer.filters))
    raise MessageRefused("malformed", "a frame of unknown kind")


def decode_greeting(data: bytes) -> Greeting:
    """Parse a greeting; raises MessageRefused if it is invalid."""
    greeting = pb.Greeting()
    _parse(greeting, data)
    _check_protocol(greeting.protocol)
    return Greeting(_member_from(greeting.member), greeting.leaving)


def decode_roster(data: bytes) -> Roster:
    """Parse a roster; raises MessageRefused if it is invalid."""
    roster = pb.Roster()
    _parse(roster, data)
    _check_count("a roster of {} members", len(roster.entries), ROSTER_MAX)
    return tuple((_member_from(entry.member), _state_from(entry.state)) for entry in roster.entries)


def _parse(message: pb.Frame | pb.Greeting | pb.Roster, data: bytes) -> None:
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise MessageRefused("malformed", f"{len(data)} bytes that are not protobuf") from error


def _check_count(what: str, count: int, limit: int) -> None:
    if count > limit:
        raise MessageRefused("oversize", f"{what.format(count)}; the limit is {limit}")


def _check_protocol(protocol: int) -> None:
    if protocol != PROTOCOL:
        raise MessageRefused("protocol", f"protocol version {protocol}; this node supports {PROTOCOL}")


def _member_from(member: pb.Member) -> Member:
    try:
        return Member(member.name, member.life, member.peer_addr, member.gossip_addr, member.zone, member.version)
    except ValueError as error:
        raise MessageRefused("malformed", str(error)) from error


def _state_from(state: int) -> MemberState:
    if state not in _STATES_BY_NUMBER:
        raise MessageRefused("malformed", f"unknown member state {state}")
    return _STATES_BY_NUMBER[state]


def _stamp(member: int, epoch: int, version: int, epoch_min: int = 1) -> Stamp:
    if not epoch_min <= epoch <= EPOCH_MAX or version > VERSION_MAX:
        raise MessageRefused("malformed", f"a filter with epoch {epoch}, version {version}")
    return Stamp(MemberId(member), epoch, version)


def _stamps_from(stamps: pb.Stamps, epoch_min: int = 1) -> tuple[Stamp, ...]:
    _check_count("{} stamps", len(stamps.members), STAMPS_MAX)
    if not len(stamps.members) == len(stamps.epochs) == len(stamps.versions):
        raise MessageRefused("malformed", "the columns of the stamps differ in length")
    return tuple(
        _stamp(member, epoch, version, epoch_min)
        for member, epoch, version in zip(stamps.members, stamps.epochs, stamps.versions, strict=True)
    )


def _deltas_from(deltas: Sequence[pb.Delta]) -> tuple[Delta, ...]:
    _check_count("{} deltas", len(deltas), DELTAS_MAX)
    return tuple(_delta_from(delta) for delta in deltas)


def _delta_from(delta: pb.Delta) -> Delta:
    _check_count("a delta of {} keys", len(delta.added) + len(delta.withdrawn), DELTA_KEYS_MAX)
    stamp = _stamp(delta.member, delta.epoch, delta.version)
    return Delta(stamp, tuple(delta.added), tuple(delta.withdrawn), delta.farewell)


def _images_from(images: Sequence[pb.FilterImage]) -> tuple[FilterImage, ...]:
    _check_count("{} filters", len(images), FILTERS_MAX)
    if sum(1 << max(min(image.size_log2, SIZE_LOG2_MAX) - 3, 0) for image in images) > ANSWER_BITS_BYTES_MAX:
        raise MessageRefused("oversize", f"{len(images)} filters with more than {ANSWER_BITS_BYTES_MAX} bytes together")
    return tuple(_image_from(image) for image in images)


def _image_from(image: pb.FilterImage) -> FilterImage:
    if not SIZE_LOG2_MIN <= image.size_log2 <= SIZE_LOG2_MAX:
        raise MessageRefused("malformed", f"a filter of 2^{image.size_log2} bits")
    if image.keys > KEYS_MAX or len(image.tombstones) > TOMBSTONES_MAX:
        raise MessageRefused("oversize", f"a filter of {image.keys} keys, {len(image.tombstones)} tombstones")
    size_bytes = 1 << (image.size_log2 - 3)
    bits = _inflate(image.deflated, size_bytes) if image.deflated else image.bits
    if len(bits) != size_bytes:
        raise MessageRefused("malformed", f"a filter of 2^{image.size_log2} bits in {len(bits)} bytes")
    return FilterImage(
        _stamp(image.member, image.epoch, image.version), image.size_log2, image.keys, bits, tuple(image.tombstones)
    )


def _inflate(data: bytes, size_bytes: int) -> bytes:
    """Decompress a filter that should have `size_bytes` bytes. Raises MessageRefused if the data is invalid.

    At most one byte more than expected is decompressed, so that 1 kB of compressed zeros cannot become 1 MB.
    """
    inflater = zlib.decompressobj()
    try:
        bits = inflater.decompress(data, size_bytes + 1)
    except zlib.error as error:
        raise MessageRefused("malformed", f"cannot decompress a filter: {error}") from error
    if not inflater.eof or inflater.unused_data:
        raise MessageRefused("malformed", "the compressed bytes of a filter end too early or too late")
    return bits


def keys_of(deltas: Iterable[Delta]) -> int:
    """Return the number of keys in these deltas."""
    return sum(len(delta.added) + len(delta.withdrawn) for delta in deltas)
