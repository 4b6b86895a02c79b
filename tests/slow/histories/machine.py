"""A machine of a history: its disk, its containerd, its list, and the node that `app.assembly` builds on it."""

import asyncio
import json
import shutil
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import nullcontext, suppress
from contextvars import Context
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from app.assembly import running
from app.cache.layout import Layout, read_whole
from app.cache.room import Disk
from app.containerd.store.inventory import HeldBlob
from app.containerd.store.inventory import Image as StoredImage
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import BlobDescriptor
from app.main import application
from app.settings import Settings
from app.settings.loading import load_settings
from tests.slow.histories.loop import PROCESS
from tests.slow.histories.registry import HOST, ROBOT, Image, basic
from tests.support.oci import MANIFEST

TTL_SECONDS, INTERVAL_SECONDS = 1, 3
CAPACITY = 100 << 30
FREE = {"roomy": 0.5, "below the reserve": 0.155, "full": 0.0}
"""The share of a disk that other programs leave."""

_NO_HANDOVER = SimpleNamespace(offered=lambda _folder: nullcontext(), is_requested=False, is_done=False)
_APPLICATIONS: dict[str, Any] = {}


class Containerd:
    """Stands in for `ContainerdApi`. The blobs of its images are files, as in containerd's content folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "blobs/sha256"
        self.folder.mkdir(parents=True)
        self.stored: dict[str, tuple[Image, float]] = {}
        self._changed = asyncio.Event()

    def store(self, image: Image) -> None:
        self.stored[image.tag] = image, time.time()
        self._collect()

    def remove_images(self) -> None:
        self.stored.clear()
        self._collect()

    def _collect(self) -> None:
        parts = {digest[7:]: data for image, _ in self.stored.values() for digest, data in image.parts.items()}
        for file in list(self.folder.iterdir()):
            if parts.pop(file.name, None) is None:
                file.unlink()
        for name, data in parts.items():
            (self.folder / name).write_bytes(data)
        self._changed.set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def version(self) -> str:
        return "2"

    async def images(self) -> list[StoredImage]:
        return [
            StoredImage(f"{HOST}/{tag}", BlobDescriptor(MANIFEST, Digest.parse(one.digest), len(one.parts[one.digest])), at)
            for tag, (one, at) in self.stored.items()
        ]  # fmt: skip

    async def blobs(self) -> dict[Digest, HeldBlob]:
        return {
            Digest.parse(digest): HeldBlob(len(data), frozenset(map(Digest.parse, image.parts)), is_pulled=True)
            for image, _ in self.stored.values()
            for digest, data in image.parts.items()
        }

    async def snapshot(self, _name: object) -> None:
        """It unpacks nothing."""

    async def read(self, digest: Digest, offset: int, size: int) -> AsyncIterator[bytes]:
        with suppress(FileNotFoundError):
            yield (self.folder / digest.hex).read_bytes()[offset : offset + size]

    async def events(self) -> AsyncIterator[str]:
        while await self._changed.wait():
            self._changed.clear()
            yield "/images/update"


class Process:
    """One incarnation of a node. `listeners` has the applications that it serves, by option."""

    def __init__(self, machine: "Machine") -> None:
        self.machine = machine
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.listeners: dict[str, Any] = {}
        self.node: Any = None
        self.is_killed = False
        self.started_at = time.monotonic()
        self.stopping = asyncio.Event()
        self._context = Context()
        self._context.run(PROCESS.set, self)

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return asyncio.get_running_loop().create_task(work, context=self._context.copy())

    async def end(self) -> None:
        while self.tasks:
            for task in self.tasks:
                task.cancel()
            await asyncio.wait(self.tasks)


class Machine:
    """`pool` is its label, and `listed` its file's entries by tag: a pool or None, and a number of copies or None."""

    def __init__(self, world: Any, name: str, folder: Path, *, has_credential: bool, pool: str) -> None:
        self.world = world
        self.name = name
        self.folder = folder
        self.has_credential = has_credential
        self.pool = pool
        self.layout = Layout(folder / "cache")
        self.containerd = Containerd(folder / "containerd")
        self.listed: dict[str, tuple[str | None, int | None]] = {}
        self.list_changed_at: dict[str, float] = {}
        self.has_typo = False
        self.disk = "roomy"
        self.is_cut_off = False
        self.process: Process | None = None
        self._run: asyncio.Task[None]
        (folder / "auth.json").write_text(json.dumps({"auths": {HOST: {"auth": basic(ROBOT).split()[1]}}}))
        self.write_list()

    def write_list(self) -> None:
        entries: list[object] = [
            {"image": f"{HOST}/{tag}"} | ({"nodeSelector": {"pool": pool}} if pool else {}) | ({"copies": copies} if copies else {})
            for tag, (pool, copies) in self.listed.items()
        ]  # fmt: skip
        (self.folder / "keep.yaml").write_text(json.dumps({"keep": entries + ["other::1"] * self.has_typo}))

    def measured_disk(self) -> Disk:
        used = self.process.node.cache.used_bytes if self.process and self.process.node else 0
        return Disk(CAPACITY, max(0, int(CAPACITY * FREE[self.disk]) - used))

    async def start(self, cache_size: str = "1MiB") -> None:
        if self.process is not None:
            return
        process, is_ready = Process(self), asyncio.Event()
        settings = _settings(self.name, self.folder, self.pool, cache_size, has_credential=self.has_credential)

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

    def _application(self, node: Any) -> Any:
        """FastAPI needs longer to build its routes than a whole history takes."""
        app = _APPLICATIONS[self.name] = _APPLICATIONS.get(self.name) or application(node)
        app.state.node = node
        return app

    # What is on the disk

    def data_file(self, digest: str) -> Path:
        return _data_file(self.layout.root, digest)

    def has(self, image: Image) -> bool:
        """Whether the cache has all the right bytes, and the descriptions without which a start drops them."""
        files = {self.data_file(digest): data for digest, data in image.parts.items()}
        try:
            return all(
                one.read_bytes() == data and one.with_name("meta.json").stat().st_size for one, data in files.items()
            )
        except FileNotFoundError:
            return False

    def kept_versions(self) -> set[str]:
        """Those that a restart would find, unless the node has given them up and a full disk has not taken that."""
        try:
            saved = {held["version"] for held in json.loads(read_whole(self.layout.kept)).values()}
        except (OSError, ValueError):
            return set()
        cache = self.process.node.cache if self.process and self.process.node else ()
        return saved - {entry.meta.content_id for entry in cache if not cache.is_kept(entry)}


@cache
def _data_file(root: Path, digest: str) -> Path:
    return Layout(root).content(ContentKey(digest)) / "data"


@cache
def _settings(name: str, folder: Path, pool: str, cache_size: str, *, has_credential: bool) -> Settings:
    given = {
        "node_name": name,
        "node_label": [f"pool={pool}"],
        "insecure_peers": True,
        "membership": "static",
        "advertise_host": "127.0.0.1",
        "peer_addr": "127.0.0.1:5001",
        "gossip_addr": "127.0.0.1:5002",
        "cache_dir": str(folder / "cache"),
        "cache_size": cache_size,
        "chunk_size": "4KiB",
        "registry": [f"{HOST}=https://{HOST}"],
        "containerd_socket": str(folder / "none"),
        "containerd_config": str(folder / "none"),
        "containerd_content_dir": str(folder / "containerd"),
        "keep_file": str(folder / "keep.yaml"),
        **dict.fromkeys(("tag_ttl", "consent_ttl"), f"{TTL_SECONDS}s"),
        **dict.fromkeys(("keep_interval", "keep_grace"), f"{INTERVAL_SECONDS}s"),
    }
    return load_settings(given | ({"registry_auth": str(folder / "auth.json")} if has_credential else {}), {})
