"""Members, and clients for them."""

import asyncio
import random
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name
from app.content.requester import Requester
from app.server.certificates import Certificates
from app.swarm.client import ChunkRequest, PeerClient
from app.swarm.client.peer_client import ProgressSink
from app.swarm.policy import Ranking
from peerd_gossip import Member, MemberState, key_hash

TAG = ManifestInRegistry("reg.test", "team/app", "v1", requester=Requester.NODE)
NAME = Name.of_tag("reg.test", "team/app", "v1")


def member(name: str, zone: str = "") -> Member:
    return Member(name, 1, f"{name}.test:5001", f"{name}.test:5002", zone, "")


def members(count: int, *, zones: int = 1) -> list[Member]:
    return [member(f"node-{number}", f"zone-{number % zones}" if zones > 1 else "") for number in range(count)]


def new_ranking() -> Ranking:
    return Ranking(lambda: asyncio.get_running_loop().time(), random.Random(1))


def peer_client(certificates: Certificates | None = None, threads: int = 4) -> PeerClient:
    return PeerClient("node-0", certificates, ThreadPoolExecutor(threads))


@dataclass
class BufferSink:
    data: bytearray = field(default_factory=bytearray)
    checksums: list[bytes] = field(default_factory=list)

    def expect_checksum(self, checksum: bytes) -> None:
        self.checksums.append(checksum)

    def write(self, data: bytes | memoryview) -> None:
        self.data += data


def get_chunk(client: PeerClient, member: Member, chunk: ByteRange, sink: BufferSink | None = None) -> None:
    asyncio.run(
        client.get_chunk(ChunkRequest(member, ContentKey("url:test"), "content", chunk), chunk, ProgressSink(sink))
    )


class Gossip:
    """The first of `nodes` is this one. `advertised` has the holders of each key; without it, `others` have everything.

    Attributes:
        others: the other live nodes.
        left: the nodes that have left, which gossip knows for a while.
    """

    def __init__(self, nodes: list[Member], advertised: Mapping[str, list[Member]] | None = None) -> None:
        self.me, *self.others = nodes
        self.left: list[Member] = []
        self.advertised = advertised

    def members(self) -> list[tuple[Member, MemberState]]:
        alive = [(one, MemberState.ALIVE) for one in (self.me, *self.others)]
        return alive + [(one, MemberState.LEFT) for one in self.left]

    def holders(self, key: int) -> list[Member]:
        if self.advertised is None:
            return self.others
        return next((holders for text, holders in self.advertised.items() if key_hash(text) == key), [])

    def follow_holders(self, _on_change: object) -> None:
        """No change is reported."""

    def member(self, name: str) -> Member | None:
        return next((one for one in (self.me, *self.others, *self.left) if one.name == name), None)
