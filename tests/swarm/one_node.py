"""The swarm of one node, with fake gossip and a fake upstream."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.content.source import Candidate, Content, Demand, Sink, SourceKind, Stat
from app.observability.metrics import Metrics
from app.swarm.client.peer_client import PeerClient
from app.swarm.client.peers import Peers
from app.swarm.policy.bitfields import Bitfields
from app.swarm.policy.leases import Leases
from app.swarm.policy.ranking import Ranking
from app.swarm.swarm import Swarm
from tests.support.clock import Clock
from tests.swarm.members import Gossip, members

CHUNK_SIZE = 1 << 20
SIZE = 8 * CHUNK_SIZE
CONTENT = Content(
    ContentKey("url:test"), None, SIZE, Stat(SIZE, None), FileAtUrl("http://upstream.test/x", requester=Requester.NODE)
)


class Upstream:
    """Counts its requests."""

    kind, name, trusted = SourceKind.UPSTREAM, "upstream", True

    def __init__(self) -> None:
        self.asked = 0

    def candidates(self, _content: Content, _chunk: int) -> Iterator[Candidate]:
        yield self

    async def fetch(self, _span: ByteRange, _sink: Sink) -> None:
        self.asked += 1


class SwarmSetup:
    """The swarm of one node, with a fake cluster and upstream."""

    def __init__(self, executor: ThreadPoolExecutor) -> None:
        self.nodes = members(4)
        self.gossip, self.upstream = Gossip(self.nodes[:1], advertised={}), Upstream()
        self.ranking, self.bitfields = Ranking(Clock(), random.Random(1)), Bitfields(random.Random(1))
        metrics = Metrics("node-0")
        self.peers = Peers(
            self.gossip,
            PeerClient("node-0", None, executor),
            self.ranking,
            self.bitfields,
            metrics=metrics,
        )
        self.leases = Leases()
        self.swarm = Swarm(
            self.peers,
            [],
            self.upstream,
            self.leases,
            chunk_size=CHUNK_SIZE,
            rng=random.Random(1),
            metrics=metrics,
            tasks=Tasks(),
        )

    def candidate(self, chunk: int, *, awaited: bool = False) -> Candidate:
        return next(self.swarm.candidates(CONTENT, chunk, Demand(awaited)))
