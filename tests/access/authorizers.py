"""Nodes with real authorizers and stores, whose registry, containerd, network and clock a test controls."""

import asyncio
import operator
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import reduce
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from app.access.background.dry_run import DryRun, EndlessOutage
from app.access.background.node_login import NodeLogin
from app.access.background.public_images import PublicImages
from app.access.background.readiness import CheckedCopy, ClientRole, DryRunClient, ReadinessCheck, Servable, Unservable
from app.access.background.skipped_layers import SkippedParts
from app.access.checks.authorizer import Authorizer
from app.access.checks.fallbacks import Fallbacks
from app.access.checks.lookups import LookupContext
from app.access.checks.requests import Requests
from app.access.outages import OutageDetector
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterFacts
from app.access.records.local import LocalFacts
from app.access.records.peers import Peers, Question, Report
from app.access.records.replication import Replication
from app.access.records.store import keys_of
from app.access.repositories import Repositories, scope_of
from app.access.request import AccessRequest, ContentVersion, Kept
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.facts import Fact, content_id
from app.access.rules.policy import POLICIES, AccessPolicy, Mode
from app.cache.chunk_cache import ChunkCache
from app.concurrency.tasks import Tasks
from app.containerd.store.inventory import SharedImage
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name
from app.content.requester import Requester
from app.content.source import Content, ManifestStat, NoTurns, Stat
from app.download.openings import Openings
from app.errors import ContentUnknown, PeerdError, UpstreamDenied, UpstreamDown
from app.observability.metrics import Metrics
from app.resolver.blobs import Found
from app.upstream.hosts import Hosts, Probed
from tests.access.world import basic
from tests.cache.unopened import unopened_cache
from tests.content.core import no_limits
from tests.support import oci

HOST, REPOSITORY, SIZE, TTL_SECONDS = "reg.test", "team/app", 1000, 30.0
SCOPE = Name.of_scope(f"{HOST}/{REPOSITORY}")
MANIFEST, OTHER_MANIFEST, LAYER = Digest.of(b"manifest"), Digest.of(b"other manifest"), Digest.of(b"layer")
IMAGE = ManifestInRegistry(HOST, REPOSITORY, MANIFEST, requester=Requester.NODE)
INTERVAL_SECONDS = 60.0
ALICE, BOB = Identity(basic("alice")), Identity(basic("bob"))

Part = BlobInRegistry | ManifestInRegistry


def held_image(
    root: Digest, *layers: Digest, is_imported: bool = False, skipped: Collection[Digest] = ()
) -> SharedImage:
    """containerd has the `skipped` layers from another repository of the same registry."""
    downloaded = frozenset(() if is_imported else (root, *layers))
    return SharedImage(
        ManifestInRegistry(HOST, REPOSITORY, root, requester=Requester.NODE),
        root,
        frozenset((root, *layers, *skipped)),
        is_imported,
        documents=frozenset([root]),
        labelled=downloaded.union(skipped),
        from_host=downloaded.union(skipped),
        from_repository=downloaded,
    )


def subject(digest: Digest, client: Identity = ANONYMOUS) -> AccessRequest[None]:
    """A request for a blob of REPOSITORY."""
    return AccessRequest(
        location=BlobInRegistry(HOST, REPOSITORY, digest, requester=Requester.NODE),
        scope=SCOPE,
        client=client,
        identities=list(dict.fromkeys((ANONYMOUS, client))),
        digest_version=ContentVersion(ContentKey.of_digest(digest), None),
    )


@dataclass
class Registry:
    """Upstream. `sizes` has what it reports to each identity that it accepts, and `failure` replaces all responses.

    Attributes:
        seconds: how long a response takes.
        at_once_max: the most requests that were waiting for a response at one time.
    """

    sizes: dict[Identity, int] = field(default_factory=dict)
    failure: PeerdError | None = None
    anonymous_failure: PeerdError | None = None
    challenge: str = 'Bearer realm="https://reg.test/token"'
    asked: list[Identity] = field(default_factory=list)
    lacks: set[Digest] = field(default_factory=set)
    seconds: float = 0.002
    at_once: int = 0
    at_once_max: int = 0

    async def probe(self, _location: object, _seconds: float) -> Probed:
        return Probed.DOWN if isinstance(self.failure, UpstreamDown) else Probed.UP

    async def size_for(self, identity: Identity, digest: Digest) -> int:
        self.asked.append(identity)
        self.at_once += 1
        self.at_once_max = max(self.at_once, self.at_once_max)
        try:
            await asyncio.sleep(self.seconds)
        finally:
            self.at_once -= 1
        if self.failure is not None:
            raise self.failure
        if identity == ANONYMOUS and self.anonymous_failure is not None:
            raise self.anonymous_failure
        if identity not in self.sizes:
            raise UpstreamDenied("refused", status=401, challenge=self.challenge)
        if digest in self.lacks:
            raise ContentUnknown("not in this repository")
        return self.sizes[identity]


@dataclass
class _Upstream:
    """The part of `UpstreamSource` that access checks use."""

    registry: Registry
    node: GatedNode

    @property
    def registries(self) -> _Upstream:
        return self

    def is_trusted(self, registry: str) -> bool:
        return registry == HOST

    async def stat(self, location: BlobInRegistry) -> Stat:
        return Stat(await self._size(location, location.digest), None)

    async def manifest_stat(self, location: ManifestInRegistry) -> ManifestStat:
        digest = Digest.parse(str(location.reference))
        return ManifestStat(digest, oci.MANIFEST, await self._size(location, digest))

    async def node_secret(self, _location: Part) -> str | None:
        return self.node.credential and self.node.credential.secret

    async def login_age_seconds(self, _location: Part) -> float:
        return 0.0

    async def rejects_password(self, _location: Part) -> bool:
        return False

    async def _size(self, location: Part, digest: Digest) -> int:
        identity = self.node.credential if location.as_node else Identity(location.authorization)
        assert identity is not None
        return await self.registry.size_for(identity, digest)


class Finder:
    """Stands in for the resolver. All blobs and manifests have SIZE bytes."""

    def __init__(self, cache: ChunkCache, upstream: _Upstream) -> None:
        self.cache = cache
        self.openings = Openings(no_limits(Tasks()), NoTurns(), cache.chunk_size)
        self._upstream = upstream

    async def stat_or_download(self, location: ManifestInRegistry, **_: object) -> ManifestStat:
        return await self._upstream.manifest_stat(location)

    async def find(self, _location: Part, **_: object) -> Any:
        return _FOUND

    async def sample(self, _scope: Name) -> None:
        return None


@dataclass(frozen=True)
class _Found(Found):
    """Serves as a blob and as a manifest."""

    data: bytes = bytes(SIZE)


_FOUND = _Found(Content(ContentKey("url:any"), None, SIZE, Stat(SIZE, None), None), Mock())


class _PlainFingerprints:
    """Real fingerprints are slow on purpose."""

    async def of(self, secret: str, _host: str, **_: object) -> str:
        return secret


@dataclass
class Listed(Kept):
    """What a node knows of the list of kept content. By default, the list is empty.

    Attributes:
        all_keepers: the nodes that keep MANIFEST and LAYER, in their order; None unless REPOSITORY is listed.
        is_page: what this node finds if it checks upstream as a keeper.
    """

    me: str = ""
    all_keepers: Callable[[], list[str] | None] = lambda: None
    is_page: bool | None = None

    def scopes(self) -> dict[Name, ManifestInRegistry | None]:
        return {} if self.all_keepers() is None else {SCOPE: IMAGE}

    def is_ready(self, scope: Name) -> bool:
        return False

    def is_known(self) -> bool:
        return True

    def keeps_as_public(self, key: ContentKey, scope: Name) -> bool:
        return False

    def revision(self) -> object:
        return self.all_keepers()

    def keepers(self, scope: Name) -> list[str]:
        return (self.all_keepers() or []) if scope == SCOPE else []

    def keeper_groups(self, key: ContentKey, scope: Name) -> list[list[str]]:
        return [self.keepers(scope)]

    def keeps(self, key: ContentKey, scope: Name) -> bool:
        return self.me in self.keepers(scope) and key.text in map(str, (MANIFEST, LAYER))

    async def gets_page(self, scope: Name) -> bool | None:
        return self.is_page

    async def keeps_with(self, scope: Name, identity: Identity) -> bool:
        return identity.is_own_node_credential and self.me in self.keepers(scope)

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        return False

    async def is_at_upstream(self, location: object, *, is_public: bool) -> bool:
        return False


@dataclass
class _Network(Peers):
    """Lets a node call all other nodes that run."""

    cluster: Authorizers
    me: GatedNode

    async def first_report(self, question: Question, *, or_owner: bool = False) -> Report:
        return await self.reports(question)

    async def reports(self, question: Question, **_: object) -> Report:
        claiming = self._knowing(question.scope, content_id(question.key))
        return self._reports([*claiming, *self._others()[: self.cluster.asked_max]], question)

    async def reports_on(self, question: Question, principal: str) -> Report:
        return self._reports(self._knowing(question.scope, principal), question)

    def may_have(self, question: Question) -> bool:
        return self._reports(self._others(), question).has_copy

    def knowing(self, scope: Name, principal: str) -> Sequence[str]:
        return [one.name for one in self._knowing(scope, principal)]

    async def exchange(self, name: str, scope: Name, own: Sequence[Fact]) -> Sequence[Fact] | None:
        self.cluster.sent.append((name, own))
        return next((one.replication.serve_exchange(scope, own) for one in self._others() if one.name == name), None)

    async def gets_page(self, name: str, scope: Name) -> bool | None:
        return await next(one for one in self._others() if one.name == name).kept.gets_page(scope)

    def _others(self) -> list[GatedNode]:
        return [one for one in self.cluster.nodes if one is not self.me]

    def _knowing(self, scope: Name, subject: str) -> list[GatedNode]:
        return [one for one in self._others() if one.advertised.issuperset(keys_of(scope, subject))]

    def _reports(self, nodes: Iterable[GatedNode], question: Question) -> Report:
        return reduce(operator.or_, (one.facts.local.report(question, is_for_peer=True) for one in nodes), Report())


class GatedNode:
    """One node. `credential` is its own."""

    def __init__(self, cluster: Authorizers, name: str, policy: AccessPolicy, credential: Identity | None) -> None:
        self.name = name
        self.cache = unopened_cache(cluster.folder / name)
        self.credential = credential
        self.kept = Listed(name, cluster.keeper_names)
        self._cluster = cluster
        self._policy = policy
        self._images: dict[Name, list[SharedImage]] = {}
        self._loops: list[asyncio.Task[None]] = []

    def hold(self, *images: SharedImage) -> None:
        """Let containerd have these images of REPOSITORY, and no others."""
        self._images = {SCOPE: list(images)}

    def hold_too(self, image: SharedImage) -> None:
        """Let containerd also have an image of another repository."""
        self._images = self._images | {scope_of(image.location): [image]}

    def start(self) -> None:
        """Start with only what is on the disk."""
        cluster, tasks = self._cluster, self._cluster.tasks
        peers, fingerprints = _Network(cluster, self), _PlainFingerprints()
        self.advertised: set[str] = set()
        local = LocalFacts(
            self.cache, lambda: self._images, self.kept, Repositories({}), is_listed=HOST.__eq__, listener=self
        )
        self.store = local.store
        self.replication = Replication(
            self.name, self.store, self.kept, peers, tasks, interval_seconds=INTERVAL_SECONDS
        )
        self.facts = ClusterFacts(local, peers, self.replication, self.kept, fingerprints)
        self._check_cache = CheckCache(cluster.clock)
        self.requests = self._online(self._policy)
        self.authorizer = self.requests.context.authorizer
        self.skipped = SkippedParts(self.requests, tasks)
        self.public_images = PublicImages(self.requests, self.skipped)
        self.login = NodeLogin(self.requests)
        self._loops = [
            asyncio.create_task(self.replication.run()),
            asyncio.create_task(self.replication.repeat_denials()),
        ]
        cluster.nodes.append(self)

    async def stop(self) -> None:
        self._cluster.nodes.remove(self)
        for loop in self._loops:
            loop.cancel()
        await asyncio.wait(self._loops)
        assert all(loop.cancelled() for loop in self._loops), self._loops

    async def restart(self) -> None:
        await self.stop()
        self.start()

    def advertise(self, keys: Iterable[str]) -> None:
        self.advertised.update(keys)

    def withdraw(self, keys: Iterable[str]) -> None:
        self.advertised.difference_update(keys)

    async def admits(
        self, digest: Digest, client: Identity = ANONYMOUS, *, host: str = HOST, repository: str = REPOSITORY
    ) -> bool:
        """Request a blob, or MANIFEST or OTHER_MANIFEST, without beginning a pull."""
        return await self._admits(_part(digest, client.authorization, host, repository))

    async def pulls(self, client: Identity = ANONYMOUS, *, repository: str = REPOSITORY) -> bool:
        """Pull MANIFEST and LAYER."""
        first = replace(IMAGE, repository=repository, authorization=client.authorization, begins_pull=True)
        return await self._admits(first) and await self.admits(LAYER, client, repository=repository)

    async def may_copy(self, digest: Digest, *, repository: str = REPOSITORY, takes_imports: bool = False) -> bool:
        """Whether the node may keep or unpack a blob without asking upstream."""
        request, lookup = self.requests.part(_part(digest, None, HOST, repository))
        return await self.facts.authorize_copy(request, lookup.key, takes_imports=takes_imports)

    async def check(self, *, is_online: bool = False, is_missing: bool = False) -> Servable | Unservable:
        """Check MANIFEST and LAYER as their keeper."""

        async def pull(client: DryRunClient) -> None:
            requests = client.access.requests
            for digest in (MANIFEST, LAYER):
                await requests.context.authorizer.authorize(*requests.part(_part(digest, client.authorization)))

        roles = await self.login.roles(IMAGE, is_missing=is_missing)
        copy = CheckedCopy(
            scope=SCOPE, names={}, roles=roles, is_for_pods=False, is_online=is_online, is_deleted=is_missing
        )
        return await ReadinessCheck(self._policy, self.facts, self).check(copy, pull)

    def offline(self, role: ClientRole, copy: CheckedCopy) -> tuple[DryRunClient, DryRun]:
        common = role.policy(self._policy), self.facts, CheckCache(self._cluster.clock), self.kept, _METRICS, 0.0
        dry_run = DryRun(*common, is_online=copy.is_online, is_deleted=copy.is_deleted)
        requests = self._requests(Authorizer(*common, EndlessOutage(), dry_run))
        return DryRunClient(Mock(requests=requests), role.authorization), dry_run

    def online(self, role: ClientRole) -> DryRunClient:
        return DryRunClient(Mock(requests=self._online(role.policy(self._policy))), role.authorization)

    async def _admits(self, part: Part) -> bool:
        try:
            await self.authorizer.authorize(*self.requests.part(replace(part, requester=self._policy.requester)))
        except PeerdError:
            return False
        return True

    def _online(self, policy: AccessPolicy) -> Requests:
        cluster = self._cluster
        common = policy, self.facts, self._check_cache, self.kept, _METRICS, TTL_SECONDS
        outages = OutageDetector(Hosts(cluster.clock), cluster.registry.probe, tasks=cluster.tasks, ttl_seconds=0.0)
        return self._requests(Authorizer(*common, outages, Fallbacks(*common)))

    def _requests(self, authorizer: Authorizer) -> Requests:
        upstream = _Upstream(self._cluster.registry, self)
        finder = Finder(self.cache, upstream)
        return Requests(authorizer.policy, LookupContext(authorizer, finder, finder, upstream, None), Repositories({}))


_METRICS = Metrics("node")


def _part(digest: Digest, authorization: str | None, host: str = HOST, repository: str = REPOSITORY) -> Part:
    kind = ManifestInRegistry if digest in (MANIFEST, OTHER_MANIFEST) else BlobInRegistry
    return kind(host, repository, digest, authorization, requester=Requester.NODE)


@dataclass
class Authorizers:
    """A cluster. REPOSITORY is kept unless `keepers` is None.

    Attributes:
        sent: the receiver and the facts of each exchange that a node has begun.
        asked_max: how many nodes are asked about content besides those that advertise it; None for all.
    """

    folder: Path
    tasks: Tasks
    registry: Registry = field(default_factory=Registry)
    nodes: list[GatedNode] = field(default_factory=list)
    keepers: list[GatedNode] | None = None
    sent: list[tuple[str, Sequence[Fact]]] = field(default_factory=list)
    asked_max: int | None = None
    now: float = 1_800_000_000.0
    started: int = 0

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    def clock(self) -> float:
        return self.now + self._loop.time()

    def node(self, mode: Mode = Mode.AUTO, credential: Identity | None = None, **policy: bool) -> GatedNode:
        """Add a node."""
        self.started += 1
        node = GatedNode(self, str(self.started), replace(POLICIES[mode], **policy), credential)
        node.start()
        return node

    def keeper(self, credential: Identity | None = None) -> GatedNode:
        """Add a node that keeps MANIFEST and LAYER."""
        node = self.node(credential=credential)
        self.keepers = [*(self.keepers or ()), node]
        return node

    def keeper_names(self) -> list[str] | None:
        return None if self.keepers is None else [one.name for one in self.keepers if one in self.nodes]

    def accept(self, *identities: Identity) -> None:
        """Upstream accepts only these from now on, and no verdict is fresh."""
        self.now += TTL_SECONDS
        self.registry.sizes = dict.fromkeys(identities, SIZE)
        self.registry.failure = None

    def begin_outage(self) -> None:
        """After all verdicts have ceased to be fresh."""
        self.now += TTL_SECONDS
        self.registry.failure = UpstreamDown("no connection")

    async def visit(self, client: Identity, digest: Digest | None = None) -> bool:
        """Pull, or request one digest, on a new node that is deleted a moment later."""
        node = self.node()
        is_admitted = await (node.pulls(client) if digest is None else node.admits(digest, client))
        await asyncio.sleep(0.1)
        await node.stop()
        return is_admitted

    async def in_outage(self, *clients: Identity) -> list[bool]:
        """Whether each client can pull on a new node during an outage."""
        self.begin_outage()
        return [await self.visit(one) for one in clients]

    async def settled(self) -> None:
        """Wait for the requests that nodes send in the background."""
        while len(self.tasks):
            await asyncio.sleep(0.1)


@asynccontextmanager
async def running_authorizers(folder: Path) -> AsyncIterator[Authorizers]:
    async with Tasks() as tasks:
        cluster = Authorizers(folder, tasks)
        with patch("time.time", cluster.clock):
            yield cluster
            for node in list(cluster.nodes):
                await node.stop()
