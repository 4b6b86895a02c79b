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
    """All nodes are alive, and this one is the first. `advertised` has the holders of each key.

    By default, all other nodes have everything.
    """

    def __init__(self, nodes: list[Member], advertised: Mapping[str, list[Member]] | None = None) -> None:
        self.me, *self._others = nodes
        self._holders = None if advertised is None else {key_hash(key): some for key, some in advertised.items()}

    def members(self) -> list[tuple[Member, MemberState, key_hash]]:
        return [(one, MemberState.ALIVE) for one in (self.me, *self._others)]

    def holders(self, key: int) -> list[Member]:
        return self._others if self._holders is None else self._holders.get(key, [])

    def follow_holders(self, _on_change: object) -> None:
        """The holders never change."""

    def member(self, name: str) -> Member | None:
        return next((one for one in (self.me, *self._others) if one.name == name), None)
