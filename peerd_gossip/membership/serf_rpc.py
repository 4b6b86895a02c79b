"""The RPC protocol of a Serf agent: converts between bytes and messages, without sockets.

The agent uses MessagePack over TCP ("RPC Protocol" in Serf's documentation). Each message is a header, followed by a
body for some commands. A request's header is {Command, Seq}; a response's header is {Seq, Error}, with the Seq of its
request. The records of a stream are also responses, and all have the Seq of the `stream` command.

The agent uses an old version of MessagePack, which has one type for both text and binary data. Names and IP addresses
therefore both arrive as bytes, and each field decodes its own value. The agent is trusted but may be faulty, so its
messages are limited in size and validated. An invalid message raises SerfError.
"""

import ipaddress
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Annotated, Any, cast

import msgpack  # type: ignore[import-untyped, unused-ignore]
from pydantic import BeforeValidator, Field, FiniteFloat, StrictInt, TypeAdapter, ValidationError, with_config
from pydantic.alias_generators import to_pascal

from peerd_gossip.errors import SerfError

IPC_VERSION = 1
MESSAGE_BYTES_MAX = 16 << 20
MEMBERS_MAX = 20_000
KEPT_BYTES_MAX = 64 << 10
STRING_BYTES_MAX = 64 << 10

_WITH_BODY = frozenset({"members-filtered", "join", "get-coordinate", "stats"})
"""Commands whose response has a body that is needed. Other commands have no body, or one that is ignored."""

Body = Mapping[str, object]


def _text(value: object) -> object:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value


def _host(packed: object) -> str:
    return str(ipaddress.ip_address(packed)) if isinstance(packed, bytes) and packed else ""


_Text = Annotated[str, BeforeValidator(_text)]
_NilIsEmpty = BeforeValidator(lambda value: {} if value is None else value)  # Go encodes an empty map as nil.
_go_names = with_config({"alias_generator": to_pascal})


@_go_names
@dataclass(frozen=True, slots=True)
class SerfMember:
    """A member, as reported by an agent. `status` is alive, leaving, left, failed or none."""

    name: _Text
    address: Annotated[str, BeforeValidator(_host), Field(alias="Addr")]
    port: StrictInt
    status: _Text
    tags: Annotated[dict[str, _Text], _NilIsEmpty]


@_go_names
@dataclass(frozen=True, slots=True)
class Coordinate:
    """A network coordinate (Dabek et al., "Vivaldi", 2004; Ledlie et al., 2007). All values are in seconds."""

    vector: Annotated[tuple[FiniteFloat, ...], Field(alias="Vec", max_length=64)]
    height: FiniteFloat
    adjustment: FiniteFloat

    def round_trip_to(self, other: Coordinate) -> float:
        """Return the estimated round-trip time to another coordinate, in seconds.

        It is the distance plus both heights. Both adjustments are added too, if the result stays positive.
        """
        distance = math.dist(self.vector, other.vector) + self.height + other.height
        adjusted = distance + self.adjustment + other.adjustment
        return adjusted if adjusted > 0 else distance


@dataclass(frozen=True, slots=True)
class RpcResponse:
    """The response to request `seq`; `error` is empty on success."""

    seq: int
    error: str
    body: Body


@dataclass(frozen=True, slots=True)
class StreamItem:
    """A record of the stream that request `seq` opened."""

    seq: int
    body: Body


class SerfConnection:
    """State of one connection: pending requests, open streams, and the position within a message."""

    def __init__(self) -> None:
        self._packer = msgpack.Packer(use_bin_type=False)
        self._unpacker = _new_unpacker()
        self._fed = 0  # bytes passed to this unpacker
        self._seq = 0
        self._waiting: dict[int, str] = {}
        self._streams: set[int] = set()
        self._refused = 0  # the last request that was answered with an error
        self._body_of: RpcResponse | StreamItem | None = None  # the last header, if its body has not arrived yet
        self._body_may_come = False  # a body may follow a response that was returned without one

    def request(self, command: str, body: Mapping[str, object] | None = None) -> tuple[int, bytes]:
        """Return the sequence number (`Seq`) of a new request, and the bytes to send."""
        self._seq += 1
        self._waiting[self._seq] = command
        data: bytes = self._packer.pack({"Command": command, "Seq": self._seq})
        if body is not None:
            data += self._packer.pack(body)
        return self._seq, data

    def receive(self, data: bytes) -> list[RpcResponse | StreamItem]:
        """Parse received bytes, and return all completed messages. After a SerfError the connection is unusable."""
        out: list[RpcResponse | StreamItem] = []
        try:
            self._unpacker.feed(data)
            self._fed += len(data)
            for message in self._unpacker:
                done = self._message(message)
                if done is not None:
                    out.append(done)
        except (msgpack.UnpackException, ValueError, TypeError, OverflowError, RecursionError) as error:
            # The library raises several kinds of ValueError when data exceeds its limits or violates the format.
            raise SerfError(f"the agent sent invalid MessagePack: {error!r}") from error
        is_idle = not (self._waiting or self._streams or self._body_of or self._body_may_come)
        if is_idle and self._fed > KEPT_BYTES_MAX:
            # The unpacker never frees the memory that a long list needed: megabytes, with thousands of members.
            self._unpacker = _new_unpacker()
            self._fed = 0
        return out

    def _message(self, message: object) -> RpcResponse | StreamItem | None:
        if not isinstance(message, dict):
            raise SerfError(f"the agent sent a {type(message).__name__} instead of a map")
        if message.keys() == {"Seq", "Error"}:
            return self._header(_valid(StrictInt, message["Seq"]), _valid(_Text, message["Error"]))
        return self._body(message)

    def _header(self, seq: int, error: str) -> RpcResponse | None:
        if self._body_of is not None:
            raise SerfError(f"the agent sent a header instead of the body of response {self._body_of.seq}")
        self._body_may_come = False
        if seq in self._waiting:
            command = self._waiting.pop(seq)
            if not error and command == "stream":
                self._streams.add(seq)
            if not error and command in _WITH_BODY:
                self._body_of = RpcResponse(seq, "", {})
                return None
            self._body_may_come = True
            if error:
                self._refused = seq
            return RpcResponse(seq, error, {})
        if error and seq == self._refused:
            # An agent that requires a token does not read the body of the refused request. It takes the body for a
            # second command, and refuses that too.
            return None
        if seq not in self._streams:
            raise SerfError(f"the agent answered request {seq}, which was never sent")
        if error:
            raise SerfError(f"the agent ended a stream: {error}")
        self._body_of = StreamItem(seq, {})
        return None

    def _body(self, body: Body) -> RpcResponse | StreamItem | None:
        header, self._body_of = self._body_of, None
        if header is not None:
            return replace(header, body=body)
        if not self._body_may_come:
            raise SerfError("the agent sent a body without a header")
        self._body_may_come = False
        return None


def _new_unpacker() -> Any:
    return msgpack.Unpacker(
        raw=True,
        max_buffer_size=MESSAGE_BYTES_MAX,
        max_str_len=STRING_BYTES_MAX,
        max_bin_len=STRING_BYTES_MAX,
        max_ext_len=0,
        max_array_len=MEMBERS_MAX,
        max_map_len=MEMBERS_MAX,
        object_hook=_converted,
    )


def _converted(raw: Mapping[bytes, object]) -> Body | SerfMember:
    """Return an unpacked map with text keys, or a SerfMember if the map describes a member.

    The unpacker calls this for each map. Members are converted at once, because keeping thousands of members as
    dictionaries would take 10 MiB.
    """
    body = {key.decode("utf-8", "replace"): value for key, value in raw.items()}
    # A map of tags may contain a tag named Tags, whose value is bytes.
    return body if isinstance(body.get("Tags", b""), bytes) else _valid(SerfMember, body)


def members_in(body: Body) -> tuple[SerfMember, ...]:
    """Return the members in a response, or in the record of an event."""
    return _valid(tuple[SerfMember, ...], body.get("Members") or ())  # Go encodes an empty list as nil.


def coordinate_in(body: Body) -> Coordinate | None:
    """Return the coordinate in a response, or None if the agent has none yet."""
    return _valid(Coordinate, body.get("Coord")) if body.get("Ok") is True else None


def join_count_in(body: Body) -> int:
    """Return how many members a join has reached."""
    return _valid(StrictInt, body.get("Num"))


def statistics_in(body: Body) -> dict[str, dict[str, str]]:
    """Return the statistics in a response, by section."""
    return _valid(dict[str, Annotated[dict[str, _Text], _NilIsEmpty]], body)


_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)


def _valid[T](kind: type[T], value: object) -> T:
    """Return `value` validated as `kind`. Raises SerfError if the value is invalid."""
    try:
        return cast("T", _adapter(kind).validate_python(value))
    except ValidationError as error:
        fault = error.errors()[0]
        raise SerfError(f"the agent sent an invalid value at {list(fault['loc'])}: {fault['msg']}") from error
