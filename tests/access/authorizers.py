"""Gates with real records, whose upstream, containerd, peers and clock are values that a test changes."""

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

from app.access.background.dry_run import DryRun, OfflineAuthorizer
from app.access.background.node_login import NodeLogin
from app.access.background.readiness import CheckedCopy, ClientRole, DryRunClient, ReadinessCheck, Servable, Unservable
from app.access.background.skipped_layers import SkippedParts
from app.access.checks.authorizer import Authorizer
from app.access.formats import AccessRecord, AccessReport
from app.access.outages import OutageDetector
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterRecords
from app.access.records.local import LocalRecords
from app.access.records.replication import AccessListReplication
from app.access.request import AccessRequest, ContentVersion, Kept, UpstreamLookup
from app.access.rules.access_list import AccessList
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.policy import POLICIES, AccessPolicy, Mode
from app.cache.chunk_cache import ChunkCache
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.containerd.store.inventory import SharedImage
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name
from app.content.requester import Requester
from app.content.source import NoCollapser
from app.errors import ContentUnknown, PeerdError, UpstreamDenied, UpstreamDown
from app.observability.metrics import Metrics
from app.resolver.fingerprints import Fingerprints
from app.upstream.lookup_progress import Probed

HOST, REPOSITORY, SIZE, TTL_SECONDS = "reg.test", "team/app", 1000, 300.0
SCOPE = Name.of_scope(f"{HOST}/{REPOSITORY}")
MANIFEST, LAYER = Digest.of(b"manifest"), Digest.of(b"layer")
IMAGE = ManifestInRegistry(HOST, REPOSITORY, MANIFEST, requester=Requester.NODE)
INTERVAL_SECONDS = 60.0
ALICE, BOB = Identity("Basic alice"), Identity("Basic bob")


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
        from_host=downloaded.union(skipped),
        from_repository=downloaded,
    )


def subject(
    digest: Digest, client: Identity = ANONYMOUS, *, host: str = HOST, repository: str = REPOSITORY
) -> AccessRequest[None]:
    """A request for content of a repository. Any client may have set up another host than HOST."""
    return AccessRequest(
        location=BlobInRegistry(host, repository, digest, requester=Requester.NODE),
        scope=Name.of_scope(f"{host}/{repository}"),
        client=client,
        identities=list(dict.fromkeys((ANONYMOUS, client))),
        digest_version=ContentVersion(ContentKey.of_digest(digest), None),
        is_trusted=host == HOST,
    )


@dataclass
class Registry:
    """Upstream. `sizes` has what it reports to each identity that it accepts, and `failure` replaces all answers."""

    sizes: dict[Identity, int] = field(default_factory=dict)
    failure: PeerdError | None = None
    anonymous_failure: PeerdError | None = None
    challenge: str = 'Bearer realm="https://reg.test/token"'
    asked: list[Identity] = field(default_factory=list)
    lacks: set[Digest] = field(default_factory=set)

    async def probe(self, _location: object, _seconds: float) -> Probed:
        return Probed.DOWN if isinstance(self.failure, UpstreamDown) else Probed.UP


@dataclass
class _Blob(UpstreamLookup[None]):
    registry: Registry
    version: ContentVersion[None]
    node: Identity | None

    async def ask(self, identity: Identity) -> ContentVersion[None]:
        self.registry.asked.append(identity)
        if self.registry.failure is not None:
            raise self.registry.failure
        if identity == ANONYMOUS and self.registry.anonymous_failure is not None:
            raise self.registry.anonymous_failure
        if identity not in self.registry.sizes:
            raise UpstreamDenied("refused", status=401, challenge=self.registry.challenge)
        if self.version.key in map(ContentKey.of_digest, self.registry.lacks):
            raise ContentUnknown("not in this repository")
        return replace(self.version, size=self.registry.sizes[identity])

    async def node_identity(self) -> Identity | None:
        return self.node

    async def true_size(self, version: ContentVersion[None]) -> int:
        return SIZE


@dataclass
class Listed(Kept):
    """What a node knows of the list of kept content. By default, the list is empty.

    Attributes:
        all_replicas: the nodes that keep MANIFEST and LAYER, in their order; None unless REPOSITORY is listed.
        is_page: what this node finds if it checks upstream as a holder.
    """

    me: str = ""
    all_replicas: Callable[[], list[str] | None] = lambda: None
    is_page: bool | None = None
    records: dict[str, AccessRecord] = field(default_factory=dict)

    def record(self, identity: str) -> AccessRecord | None:
        return self.records.get(identity)

    def scopes(self) -> dict[Name, ManifestInRegistry | None]:
        return {} if self.all_replicas() is None else {SCOPE: IMAGE}

    def is_ready(self, scope: Name) -> bool:
        return False

    def anonymous_denied_on(self, scope: Name) -> list[str]:
        return []

    def revision(self) -> object:
        return self.all_replicas()

    def is_list_complete(self) -> bool:
        return True

    def replicas(self, scope: Name) -> list[str]:
        return (self.all_replicas() or []) if scope == SCOPE else []

    def replica_groups(self, key: ContentKey, scope: Name) -> list[list[str]]:
        return [self.replicas(scope)]

    def keeps(self, key: ContentKey, scope: Name) -> bool:
        return self.me in self.replicas(scope) and key.text in map(str, (MANIFEST, LAYER))

    async def gets_page(self, scope: Name) -> bool | None:
        return self.is_page

    async def keeps_with(self, scope: Name, identity: Identity) -> bool:
        return identity.is_own_node_credential and self.me in self.replicas(scope)

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        return False

    async def is_at_upstream(self, location: object) -> bool:
        return False


class GatedNode:
    """One node. `images` are in its containerd, and `credential` is its own."""

    def __init__(self, cluster: "Authorizers", cache: ChunkCache, mode: Mode) -> None:
        self.name = cache.layout.root.name
        self.cache = cache
        self.images: list[SharedImage] = []
        self.credential: Identity | None = None
        self.kept = Listed(self.name, cluster.replica_names)
        self._cluster = cluster
        self._mode = mode
        self.restart()

    def restart(self) -> None:
        """Keep only what is on the disk."""
        cluster = self._cluster
        self.advertised: set[str] = set()
        self.records = LocalRecords(self.cache, lambda: {SCOPE: self.images}, self.kept, listener=self)
        self.replicas = AccessListReplication(
            self.name, self.records, self.kept, cluster, interval_seconds=INTERVAL_SECONDS
        )
        self.cluster_records = ClusterRecords(self.records, self, self.replicas, cluster.fingerprints)
        self._memory = CheckCache(cluster.clock)
        self._metrics = Metrics("node")
        self._authorizer = self._new_authorizer(POLICIES[self._mode], TTL_SECONDS)
        requests = Mock(
            policy=POLICIES[self._mode],
            context=Mock(authorizer=self._authorizer, node_identity=AsyncMock(side_effect=lambda _: self.credential)),
            manifest=lambda image: self._described(image.reference, image.authorization),
            blob=lambda blob: self._described(blob.digest, blob.authorization),
        )
        self.skipped = SkippedParts(requests, lambda: {SCOPE: self.images}, cluster.tasks)
        self.login = NodeLogin(requests)

    def _described(self, digest: Digest, authorization: str | None) -> tuple[AccessRequest[None], _Blob]:
        return subject(digest, Identity(authorization)), self._lookup(digest)

    def _new_authorizer(self, policy: AccessPolicy, ttl_seconds: float) -> Authorizer:
        cluster = self._cluster
        return Authorizer(
            policy,
            self.cluster_records,
            self._memory,
            OutageDetector(cluster.registry.probe, tasks=cluster.tasks, ttl_seconds=TTL_SECONDS, clock=cluster.clock),
            collapser=NoCollapser(),
            metrics=self._metrics,
            ttl_seconds=ttl_seconds,
            clock=cluster.clock,
            kept=self.kept,
        )

    def offline(self, role: ClientRole, dry_run: DryRun, _names: object) -> DryRunClient:
        authorizer = OfflineAuthorizer(
            role.policy(POLICIES[self._mode]), dry_run, self.cluster_records, self.kept, self._metrics
        )
        return DryRunClient(Mock(authorizer=authorizer), role.authorization)

    def online(self, role: ClientRole) -> DryRunClient:
        return DryRunClient(
            Mock(authorizer=self._new_authorizer(role.policy(POLICIES[self._mode]), 0.0)), role.authorization
        )

    async def check(self, *, is_online: bool = False, is_missing: bool = False) -> Servable | Unservable:
        """Check MANIFEST and LAYER as their holder."""

        async def pull(client: DryRunClient) -> None:
            authorizer = client.access.authorizer
            node = self.credential if authorizer.policy.uses_node_credential else None
            for digest in (MANIFEST, LAYER):
                await authorizer.authorize(
                    subject(digest, Identity(client.authorization)), replace(self._lookup(digest), node=node)
                )

        roles = await self.login.roles(IMAGE, is_missing=is_missing)
        copy = CheckedCopy(scope=SCOPE, names={}, roles=roles, is_for_pods=False, is_online=is_online)
        copies = ReadinessCheck(POLICIES[self._mode], self.cluster_records, self.kept, self)
        access, self.kept.records = await copies.check(copy, self.kept.records, pull)
        return access

    async def reports(
        self, key: ContentKey, scope: Name, host: str, *, thorough: bool, **_: object
    ) -> list[AccessReport]:
        others = [one.records.report(key, scope, host) for one in self._cluster.nodes if one is not self]
        return others[: self._cluster.asked_max if thorough else 1]

    async def reports_with(self, key: ContentKey, scope: Name, host: str, keys: Sequence[str]) -> list[AccessReport]:
        matching = (one for one in self._cluster.nodes if one is not self and one.advertised.issuperset(keys))
        return [one.records.report(key, scope, host) for one in matching]

    def advertise(self, keys: Iterable[str]) -> None:
        self.advertised.update(keys)

    def withdraw(self, keys: Iterable[str]) -> None:
        self.advertised.difference_update(keys)

    async def admits(
        self, digest: Digest, client: Identity = ANONYMOUS, *, host: str = HOST, repository: str = REPOSITORY
    ) -> bool:
        asked = subject(digest, client, host=host, repository=repository)
        asked = replace(asked, location=replace(asked.location, requester=self._authorizer.policy.requester))
        try:
            await self._authorizer.authorize(asked, self._lookup(digest))
        except PeerdError:
            return False
        return True

    async def learn(self, location: ManifestInRegistry) -> None:
        assert isinstance(location.reference, Digest)
        await self._authorizer.learn(subject(location.reference), self._lookup(location.reference))

    async def copy_grants(self, digest: Digest) -> None:
        await self._authorizer.cluster_records.copy_grants(ContentKey.of_digest(digest), SCOPE, HOST)

    def _lookup(self, digest: Digest) -> _Blob:
        return _Blob(self._cluster.registry, ContentVersion(ContentKey.of_digest(digest), None), self.credential)


@dataclass
class Authorizers:
    """A cluster. REPOSITORY is kept unless `replicas` is None. A node asks the first `asked_max` others, or all."""

    folder: Path
    stack: AsyncExitStack
    threads: Threads
    tasks: Tasks
    registry: Registry = field(default_factory=Registry)
    fingerprints: Fingerprints = field(default_factory=Fingerprints)
    nodes: list[GatedNode] = field(default_factory=list)
    replicas: list[GatedNode] | None = None
    asked_max: int | None = None
    now: float = 1000.0
    started: int = 0

    def clock(self) -> float:
        return self.now

    async def node(self, mode: Mode = Mode.AUTO) -> GatedNode:
        """Add a node."""
        self.started += 1
        opening = ChunkCache(
            self.folder / str(self.started), quota=1 << 20, chunk_size=4096, threads=self.threads
        ).open()
        self.nodes.append(GatedNode(self, await self.stack.enter_async_context(opening), mode))
        return self.nodes[-1]

    def replica_names(self) -> list[str] | None:
        return None if self.replicas is None else [one.name for one in self.replicas]

    async def exchange(self, name: str, scope: Name, own: AccessList) -> AccessList | None:
        return next((one.replicas.serve_exchange(scope, own) for one in self.nodes if one.name == name), None)

    async def gets_page(self, name: str, scope: Name) -> bool | None:
        return await next(one for one in self.nodes if one.name == name).kept.gets_page(scope)

    def begin_outage(self) -> None:
        """After all remembered consent has expired."""
        self.now += TTL_SECONDS
        self.registry.failure = UpstreamDown("no connection")


@asynccontextmanager
async def running_authorizers(folder: Path) -> AsyncIterator[Authorizers]:
    async with Threads() as threads, AsyncExitStack() as stack, Tasks() as tasks:
        yield Authorizers(folder, stack, threads, tasks)
