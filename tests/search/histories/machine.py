"""A machine of a history: its disk, its containerd, its list, and the node that `app.assembly` builds on it."""

import asyncio
import json
import math
import shutil
import time
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import Context
from functools import cache, lru_cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from app.assembly import running
from app.cache.capacity import DiskSpace
from app.cache.layout import Layout, read_whole
from app.concurrency.cpu_time import CpuReading
from app.containerd.store.inventory import ImageRecord as StoredImage
from app.containerd.store.inventory import SourceRepository, StoredBlob
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import BlobDescriptor
from app.main import application
from app.settings import Settings
from app.settings.loading import load_settings
from tests.search.histories import provider
from tests.search.histories.loop import PROCESS, Loop
from tests.search.histories.upstream import ROBOT, basic
from tests.search.histories.versions import (
    CHUNK_BYTES,
    FILES_URL,
    HOST,
    HUB_HOST,
    HUB_URL,
    Version,
    kind_of,
    reference_of,
)

TTL_SECONDS, INTERVAL_SECONDS = 1, 3
LIST_SECONDS = 3.5
"""Until a node has read its list twice, and has acted on it."""

Options = dict[str, str | bool | tuple[str, ...]]

QUICK_KEEPING: Options = dict.fromkeys(("keep_interval", "keep_grace"), f"{INTERVAL_SECONDS}s")
SHORT_LIFETIMES = QUICK_KEEPING | dict.fromkeys(("tag_ttl", "consent_ttl"), f"{TTL_SECONDS}s")

CAPACITY = 100 << 30
FREE = {"roomy": 0.5, "below the reserve": 0.155, "full": 0.0}
"""The share of a disk that other programs leave."""

CACHE_KIB = 1024
"""Enough for all content of a history."""

EACH_POOL = "each"
"""In place of a pool: the entry is split into one for each."""

_NO_HANDOVER = SimpleNamespace(offered=lambda _folder: nullcontext(), is_requested=False, is_done=False)
_APPLICATIONS: dict[str, Any] = {}


class Containerd:
    """Stands in for `ContainerdApi` and `Snapshots`. The blobs of its images are files, as in a content folder."""

    def __init__(self, folder: Path, architecture: str) -> None:
        self._architecture = architecture
        self.folder = folder / "blobs/sha256"
        self.folder.mkdir(parents=True)
        self.stored: dict[str, tuple[Version, float]] = {}
        self.discards_layers = False
        self._sources: dict[str, set[SourceRepository]] = {}
        """For each blob in the folder, the repositories whose pulls have needed it."""
        self._changed = asyncio.Event()
        self._leases: list[float] = []

    @contextmanager
    def pulling(self) -> Iterator[None]:
        """Hold a lease, as a pull does."""
        self._leases.append(began := time.time())
        try:
            yield
        finally:
            self._leases.remove(began)

    def has(self, digest: str) -> bool:
        return digest in self._sources

    def has_from(self, digest: str, host: str) -> bool:
        return any(one.host == host for one in self._sources.get(digest, ()))

    def is_unpacked(self, image: Version, digest: str) -> bool:
        """Whether it is a layer for which a snapshot exists. Only diff IDs count for that, and digests do not."""
        if digest not in image.layers:
            return False
        chain = list(image.layers.values())[: list(image.layers).index(digest) + 1]
        return any(list(one.layers.values())[: len(chain)] == chain for one, _ in self.stored.values())

    def store(self, image: Version, *, is_imported: bool = False, by_digest: bool = False) -> None:
        """A pull by digest moves no tag."""
        sources = () if is_imported else [SourceRepository(image.host, image.repository)]
        for digest, data in self._parts(image).items():
            if not self.is_unpacked(image, digest):
                if not self.has(digest):
                    (self.folder / digest[7:]).write_bytes(data)
                self._sources.setdefault(digest, set()).update(sources)
        self.stored[f"{image.repository}@{image.id}" if by_digest else image.tag] = image, time.time()
        self._collect()

    def add_name(self, tag: str, image: Version) -> None:
        """As `ctr images tag --force`."""
        self.stored[tag] = image, time.time()
        self._collect()

    def remove_image(self, tag: str) -> None:
        self.stored.pop(tag, None)
        self._collect()

    def remove_images(self) -> None:
        self.stored.clear()
        self._collect()

    def _collect(self) -> None:
        for digest in self._sources.keys() - {
            one for image, _ in self.stored.values() for one in self._protected(image)
        }:
            (self.folder / digest[7:]).unlink()
            del self._sources[digest]
        self._changed.set()

    def _protected(self, image: Version) -> list[str]:
        return [one for one in self._parts(image) if not (self.discards_layers and one in image.layers)]

    def _parts(self, image: Version) -> dict[str, bytes]:
        return image.by_platform[self._architecture]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def version(self) -> str:
        return "2"

    async def images(self) -> list[StoredImage]:
        return [
            StoredImage(f"{one.host}/{tag}", BlobDescriptor(one.media_types[one.id], Digest.parse(one.id), len(one.parts[one.id])), at)
            for tag, (one, at) in self.stored.items()
        ]  # fmt: skip

    async def blobs(self) -> dict[Digest, StoredBlob]:
        return {
            Digest.parse(digest): StoredBlob(
                len(data),
                frozenset(map(Digest.parse, self._protected(image) if digest in image.media_types else ())),
                frozenset(self._sources[digest]),
            )
            for image, _ in self.stored.values()
            for digest, data in self._parts(image).items()
            if self.has(digest)
        }

    async def snapshot(self, _name: object) -> None:
        """It unpacks nothing."""

    async def pull_leases(self) -> list[float]:
        return self._leases

    async def downloads(self) -> dict[Digest, float]:
        return {}

    async def leases(self, _owner: str) -> list[str]:
        return []

    async def read(self, digest: Digest, offset: int, size: int) -> AsyncIterator[bytes]:
        with suppress(FileNotFoundError):
            yield (self.folder / digest.hex).read_bytes()[offset : offset + size]

    async def events(self) -> AsyncIterator[str]:
        while await self._changed.wait():
            self._changed.clear()
            yield "/images/update"


class Process:
    """One incarnation of a node. `listeners` has the applications that it serves, by option."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.listeners: dict[str, Any] = {}
        self.node: Any = None
        self.is_killed = False
        self.started_at = time.monotonic()
        self.stopping = asyncio.Event()
        self._context = Context()
        self._context.run(PROCESS.set, self)
        self._reports: list[Any] = []
        self._reported_in: object = None

    def reports(self) -> list[Any]:
        """The rules ask for them many times in a row. They cannot change before the node's own code runs again."""
        if self._reported_in != (turn := Loop.running.turn()):
            self._reports, self._reported_in = self.node.goals.own().goals, turn
        return self._reports

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return asyncio.get_running_loop().create_task(work, context=self._context.copy())

    async def end(self) -> None:
        while self.tasks:
            for task in self.tasks:
                task.cancel()
            await asyncio.wait(self.tasks)
        asyncio.get_running_loop().cancel_timers(self)


class Machine:
    """`pool` is its label, and `listed` its file's entries by tag: a pool or None, and a number of copies or None.

    Attributes:
        options: those that differ from the usual ones, from the next start on.
        pinned: the digests that some entries name next to their tags.
        answers_before: how many answers upstream had given when this machine took its name.
        starved_since: since when its pods use all CPU time.
    """

    def __init__(
        self, world: Any, name: str, folder: Path, *, has_credential: bool, pool: str, architecture: str
    ) -> None:
        self.architecture = architecture
        self.world = world
        self.name = name
        self.folder = folder
        self.has_credential = has_credential
        self.pool = pool
        self.layout = Layout(folder / "cache")
        self.containerd = Containerd(folder / "containerd", architecture)
        self.listed: dict[str, tuple[str | None, int | None]] = {}
        self.list_changed_at: dict[str, float] = {}
        self.pinned: dict[str, str] = {}
        self.options: Options = {}
        self.has_typo = False
        self.has_removed_entries = False
        self.is_list_empty = False
        self.disk = "roomy"
        self.answers_before = 0
        self.has_lost_records = False
        self.kept_at_loss: set[str] = set()
        self._records_since = 0
        self._written: list[object] = []
        self._freed_at = -math.inf
        self._cache_kib = self._largest_cache_kib = 0
        self.is_cut_off = False
        self.starved_since: float | None = None
        self.process: Process | None = None
        self._run: asyncio.Task[None]
        self.write_password(0)
        self.write_list()

    def write_password(self, number: int) -> None:
        entry = {"auth": basic(ROBOT, number).split()[1]}
        hosts = [HUB_HOST] if self.world.has_provider else [HOST, HUB_HOST]
        (self.folder / "auth.json").write_text(json.dumps({"auths": dict.fromkeys(hosts, entry)}))

    def write_list(self) -> None:
        self.is_list_empty = False
        self.list_written_at = time.monotonic()
        entries: list[object] = [entry for tag in self.listed for entry in self._entries(tag)]
        self.has_removed_entries |= any(one not in entries for one in self._written)
        self._written = entries
        (self.folder / "keep.yaml").write_text(json.dumps({"keep": entries + ["other::1"] * self.has_typo}))

    def _entries(self, tag: str) -> list[dict[str, object]]:
        pool, copies = self.listed[tag]
        reference = reference_of(tag) + (f"@{self.pinned[tag]}" if tag in self.pinned else "")
        entry = {kind_of(tag).replace("index", "image"): reference} | ({"copies": copies} if copies else {})
        pools = "xy" if pool == EACH_POOL else pool
        return [entry | {"nodeSelector": {"pool": one}} for one in pools] if pools else [entry]

    def measured_cpu(self) -> CpuReading:
        """A starved node gets 3 % of a core, and its event loop waits for more during 80 % of the time."""
        seconds = 0.0 if self.starved_since is None else time.monotonic() - self.starved_since
        return CpuReading(0.03 * seconds, 0.8 * seconds)

    def measured_disk(self) -> DiskSpace:
        used = self.process.node.cache.used_bytes if self.process and self.process.node else 0
        return DiskSpace(CAPACITY, max(0, int(CAPACITY * FREE[self.disk]) - used))

    async def start(self, cache_kib: int) -> None:
        if self.process is not None:
            return
        self._cache_kib, self._largest_cache_kib = cache_kib, max(cache_kib, self._largest_cache_kib)
        process, is_ready = Process(self), asyncio.Event()
        settings = _settings(
            self.name, self.folder, self.pool, cache_kib, has_credential=self.has_credential, **self.options
        )
        if self.has_credential and self.world.has_provider:
            settings = settings.model_copy(update=provider.OPTIONS)

        async def run() -> None:
            async with running(settings, {}, self._application, inherited=None, handover=_NO_HANDOVER) as process.node:
                is_ready.set()
                await process.stopping.wait()

        self.process, self._run = process, process.start(run())
        self._run.add_done_callback(lambda _: is_ready.set())
        await is_ready.wait()
        if self._run.done():
            self._run.result()

    async def stop(self, *, is_killed: bool) -> None:
        """A killed process can neither write nor send anything while its tasks end."""
        if (process := self.process) is not None:
            self.process, process.is_killed = None, is_killed
            process.stopping.set()
            await self._run
            await process.end()

    def wipe(self) -> None:
        shutil.rmtree(self.layout.root, ignore_errors=True)
        self.containerd.remove_images()
        self.disk = "roomy"
        self.answers_before = self._records_since = len(self.world.upstream.answers)
        self.has_lost_records = False

    def lose_records(self) -> None:
        self._records_since = len(self.world.upstream.answers)
        self.has_lost_records = True
        self.kept_at_loss = self.kept_versions()

    def free(self) -> None:
        if self.disk == "full":
            self.lose_records()
        if self.disk != "roomy":
            self.disk, self._freed_at = "roomy", time.monotonic()

    def _application(self, node: Any) -> Any:
        """FastAPI needs longer to build its routes than a whole history takes."""
        app = _APPLICATIONS[self.name] = _APPLICATIONS.get(self.name) or application(node)
        app.state.node = node
        return app

    # What the steps have done to it

    @property
    def is_cramped(self) -> bool:
        return self._cache_kib < CACHE_KIB

    @property
    def is_short_of_room(self) -> bool:
        """Whether it may keep more than fits now, or has not measured its disk since it did."""
        has_shrunk = self._cache_kib < self._largest_cache_kib
        return has_shrunk or self.disk != "roomy" or time.monotonic() < self._freed_at + INTERVAL_SECONDS

    def has_recorded(self, answer: int) -> bool:
        """Whether it could store an answer of upstream with this number, and has not lost it."""
        return self.disk != "full" and self._records_since <= answer

    def has_had_access(self, version: Version) -> bool:
        """Whether upstream has let the node itself read a repository at all times."""
        upstream = self.world.upstream
        is_accepted = self.has_credential and ROBOT not in upstream.revoked_at
        return is_accepted or version.repository not in upstream.once_private

    # What the node reports

    def reports(self) -> list[Any]:
        """Of its own goals, as it sends them to other nodes."""
        return self.process.reports() if self.process and self.process.node else []

    def ready(self) -> dict[Version, str | None]:
        """The versions that it calls ready, and for whom."""
        ready = {report.version: report.ready_for for report in self.reports() if report.state == "ready"}
        versions = (one for some in self.world.upstream.pushed.values() for one in some)
        return {one: ready[one.id] for one in versions if one.id in ready}

    # What is on the disk

    def parts_of(self, version: Version) -> dict[str, bytes]:
        return version.by_platform[self.architecture]

    def data_file(self, key: str) -> Path:
        """A file of a gated model has another place, and so has a blob about which peers were silent."""
        usual, *others = _data_files(self.layout.root, key)
        return next(filter(Path.exists, (usual, *others)), usual)

    def has(self, image: Version) -> bool:
        """Whether the cache has all the right bytes, and the descriptions without which a start drops them."""
        files = {self.data_file(key): data for key, data in self.parts_of(image).items()}
        try:
            return all(
                one.read_bytes() == data and one.with_name("meta.json").stat().st_size for one, data in files.items()
            )
        except FileNotFoundError:
            return False

    def kept_versions(self) -> set[str]:
        """Those that a restart would find, unless the node has given them up and a full disk has not taken that."""
        try:
            saved = _versions_in(read_whole(self.layout.kept))
        except OSError, ValueError:
            return set()
        cache = self.process.node.cache if self.process and self.process.node else ()
        evictable = {entry.meta.content_id for entry in cache if not cache.is_kept(entry)}
        return {version for version, parts in saved if evictable.isdisjoint(parts)}


@lru_cache(64)
def _versions_in(kept: str) -> list[tuple[str, set[str]]]:
    """With their parts. The version of a model is none of them."""
    return [(held["version"], set(held["parts"])) for held in json.loads(kept).values()]


@cache
def _data_files(root: Path, key: str) -> list[Path]:
    digest = Digest.if_valid(key)
    others = (ContentKey.of_private(digest, HUB_HOST), ContentKey.apart(digest, HOST)) if digest else ()
    return [Layout(root).content(one) / "data" for one in (ContentKey(key), *others)]


@cache
def _settings(name: str, folder: Path, pool: str, cache_kib: int, *, has_credential: bool, **options: Any) -> Settings:
    given = {
        "node_name": name,
        "node_label": [f"pool={pool}"],
        "insecure_peers": True,
        "membership": "static",
        "advertise_host": "127.0.0.1",
        "peer_addr": "127.0.0.1:5001",
        "gossip_addr": "127.0.0.1:5002",
        "hub_addr": "127.0.0.1:5006",
        "pod_hosts": [HOST, FILES_URL.removeprefix("https://")],
        "cache_dir": str(folder / "cache"),
        "cache_size": f"{cache_kib}KiB",
        "chunk_size": f"{CHUNK_BYTES}B",
        "hub": [f"hf={HUB_URL}"],
        "upstream_allow": [FILES_URL.removeprefix("https://")],
        "registry": [f"{HOST}=https://{HOST}"],
        "containerd_socket": str(folder / "none"),
        "containerd_config": str(folder / "none"),
        "containerd_content_dir": str(folder / "containerd"),
        "keep_file": str(folder / "keep.yaml"),
        **options,
    }
    return load_settings(given | ({"registry_auth": str(folder / "auth.json")} if has_credential else {}), {})
