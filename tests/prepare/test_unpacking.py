"""Tests of `unpacking` with real containerd: leases, the disk, and pulls in progress. Blobs come from memory."""

import asyncio
import gzip
import math
import os
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from app.cache.advertised import NO_LISTENER
from app.cache.chunk_cache import ChunkCache
from app.cache.open_file import OpenFile, Slice
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.containerd.store.snapshots import Snapshots
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.reference import ImageReference
from app.content.source import Content, SourceKind, Stat
from app.errors import ContentUnknown, PeerdError, Unobtainable
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.documents import GoalReason
from app.prepare import formats, idle_scheduler, unpacking
from app.prepare.formats import has_received
from app.prepare.image_copy import PeerImages
from app.prepare.layers import Unsuitable
from app.prepare.unpacking import Unpacker, UnpackTarget
from app.resolver.blobs import Found
from app.settings import load_settings
from tests.containerd.daemon import Containerd
from tests.containerd.releases import containerd_2
from tests.support.oci import OciImage, build_image, image_of, layer
from tests.support.waiting import until

pytestmark = pytest.mark.system

MIB = 1 << 20
DISK, RESERVE = 100 * MIB, 20 * MIB


class Images:
    """In place of `ContentAccess`. While `is_being_pulled`, no node has the `incomplete` blobs."""

    def __init__(self) -> None:
        self.blobs: dict[Any, bytes] = {}
        self.reads: list[tuple[Any, ByteRange]] = []
        self.is_being_pulled = False
        self.incomplete: set[Any] = set()
        self.has_clients = False

    def add(self, image: OciImage, reason: GoalReason = "prepared") -> tuple[UnpackTarget, ImageReference]:
        self.blobs |= image.blobs
        reference = ImageReference("registry.test", "app", None, image.target)
        return UnpackTarget(str(reference), is_kept=reason == "kept"), reference

    async def find_manifest_copy(self, location: Any) -> Any:
        return SimpleNamespace(data=self.blobs[location.reference], media_type="")

    async def find_copy(self, location: Any) -> Found:
        if location.digest not in self.blobs:
            raise ContentUnknown(f"no node has {location.digest}")
        size = len(self.blobs[location.digest])
        return Found(
            Content(ContentKey.of_digest(location.digest), location.digest, size, Stat(size, None), None), None
        )

    @asynccontextmanager
    async def reading(self, found: Found, _wanted: object) -> AsyncIterator[Any]:
        async def slices(wanted: ByteRange) -> AsyncIterator[Slice]:
            self.reads.append((found.content.digest, wanted))
            with tempfile.TemporaryFile(buffering=0) as file:
                file.write(self.blobs[found.content.digest])
                yield Slice(OpenFile(os.dup(file.fileno())), wanted.start, len(wanted), SourceKind.PEER)

        yield SimpleNamespace(slices=slices)

    def furthest_read(self, digest: object) -> int:
        return max((span.stop for one, span in self.reads if one == digest), default=0)


@dataclass
class Node:
    unpacker: Unpacker
    images: Images
    advertisements: Advertisements


@pytest.fixture
def containerd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Containerd]:
    """One that has a small disk, and has not been started."""
    monkeypatch.setattr(idle_scheduler, "QUIET_SECONDS", 0.01)
    monkeypatch.setattr(idle_scheduler, "POLL_SECONDS", 0.01)
    containerd = Containerd(hosts_dir=tmp_path, programs=containerd_2())
    root = containerd.folder / "root"
    root.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", root], check=True)
    yield containerd
    subprocess.run(["umount", "--lazy", root], check=True)
    containerd.close()


@asynccontextmanager
async def running(
    containerd: Containerd, folder: Path, reserve: int = RESERVE, on_written: Any = lambda _: None
) -> AsyncIterator[Node]:
    options = {"node_name": "a", "containerd_socket": str(containerd.socket), "cache_min_free": str(reserve)}
    options["containerd_config"] = str(folder / "config.toml")
    images, advertisements = Images(), Advertisements("a", None, NO_LISTENER)
    async with (
        Threads() as threads,
        ChunkCache(folder / "cache", quota=MIB, chunk_size=MIB, threads=threads).open() as cache,
        Tasks() as tasks,
    ):
        copies = PeerImages(
            cast("Any", images),
            advertisements,
            is_complete=lambda digest: digest not in images.incomplete,
            is_being_pulled=lambda _: images.is_being_pulled,
        )
        unpacker = Unpacker(
            load_settings(options, {}),
            cache,
            copies,
            is_pulled=lambda _: False,
            has_clients=lambda: images.has_clients,
            pulling_since=lambda: math.inf,
            on_written=on_written,
        )
        tasks.create_task(unpacker.inherit(), name="inherited leases")
        tasks.create_task(unpacker.run(), name="leases")
        await asyncio.sleep(0)
        yield Node(unpacker, images, advertisements)


def snapshots(containerd: Containerd) -> int:
    return len(containerd.ctr("snapshots", "ls").stdout.splitlines()) - 1


def leases(containerd: Containerd) -> set[str]:
    return set(containerd.ctr("leases", "ls", "-q").stdout.split())


def leave(containerd: Containerd, free: int, name: str) -> Path:
    """Fill the disk with a file of this name."""
    file = containerd.folder / "root" / name
    file.write_bytes(bytes(shutil.disk_usage(file.parent).free - free))
    return file


async def test_leases_are_renewed_until_the_goal_or_the_node_ends(
    containerd: Containerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "RENEW_SECONDS", 0.3)
    monkeypatch.setattr(unpacking, "INHERITED_SECONDS", 0.0)
    containerd.start()
    async with running(containerd, tmp_path) as node:
        goal, first = node.images.add(build_image(seed=1), "kept")
        _, second = node.images.add(build_image(seed=2, layers=3))
        await node.unpacker.unpack(goal, first)
        earlier = leases(containerd)
        await until(lambda: not earlier & leases(containerd))
        assert (snapshots(containerd), node.unpacker.holds(goal, first)) == (2, True)

        await node.unpacker.unpack(goal, second)  # The tag has moved.
        await until(lambda: snapshots(containerd) == 3)
        assert (node.unpacker.holds(goal, first), node.unpacker.holds(goal, second)) == (False, True)
        node.unpacker.release(goal)
        await until(lambda: not snapshots(containerd))
        await node.unpacker.unpack(goal, first)
    assert snapshots(containerd) == 2
    assert all("gc.expire" in line for line in containerd.ctr("leases", "ls").stdout.splitlines()[1:])
    async with running(containerd, tmp_path) as node:
        node.unpacker.end_take_overs()
        await until(lambda: not (leases(containerd) or snapshots(containerd) or containerd.blobs()))


@pytest.mark.parametrize("count", [1, 2], ids=["of the image", "of the work"])
async def test_lease_is_deleted_if_its_creation_is_cancelled(
    containerd: Containerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr(unpacking, "ABORTED_SECONDS", 0.0)
    call, created = Snapshots._call, []

    async def without_answer(api: Snapshots, module: object, service: str, method: str, *arguments: Any) -> Any:
        response = await call(api, module, service, method, *arguments)
        if (service, method) == ("Leases", "Create"):
            created.append(response)
            if len(created) == count:
                await asyncio.Event().wait()
        return response

    monkeypatch.setattr(Snapshots, "_call", without_answer)
    containerd.start()
    async with running(containerd, tmp_path) as node:
        work = asyncio.create_task(node.unpacker.unpack(*node.images.add(build_image(seed=1))))
        await until(lambda: len(created) == count)
        assert len(leases(containerd)) == count
        work.cancel()
        await until(lambda: not leases(containerd))


async def test_next_incarnation_takes_complete_snapshots_over_however_late(
    containerd: Containerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image, other = build_image(seed=1), build_image(seed=2)
    containerd.start()
    async with running(containerd, tmp_path) as node:
        await node.unpacker.unpack(*node.images.add(image, "kept"))
        await until(lambda: len(leases(containerd)) == 1)
    monkeypatch.setattr(unpacking, "INHERITED_SECONDS", 0.0)
    inherited = leases(containerd)
    async with running(containerd, tmp_path) as node:
        kept, never_unpacked = node.images.add(image, "kept"), node.images.add(other, "kept")
        await node.unpacker.take_over(*never_unpacked)
        await until(lambda: leases(containerd) == inherited)  # So the node has deleted the leases that were due.
        await node.unpacker.take_over(*kept)
        node.unpacker.end_take_overs()
        await until(lambda: not inherited & leases(containerd))
        assert (node.unpacker.holds(*kept), node.unpacker.holds(*never_unpacked)) == (True, False)
        assert (snapshots(containerd), len(leases(containerd))) == (2, 1)


async def test_snapshots_stay_within_the_reserve_and_prepared_ones_go_first(
    containerd: Containerd, tmp_path: Path
) -> None:
    containerd.start()
    async with running(containerd, tmp_path) as node:
        prepared = node.images.add(build_image(seed=1, layers=1, layer_size=3 * MIB))
        kept = node.images.add(build_image(seed=2, layers=1, layer_size=3 * MIB), "kept")
        for one in (prepared, kept):
            await node.unpacker.unpack(*one)
        leave(containerd, RESERVE, "first")
        await until(lambda: snapshots(containerd) == 1)
        with pytest.raises(Unobtainable, match=r"needs about 12 MiB, but containerd's disk can spare [45] MiB"):
            await node.unpacker.unpack(*prepared)
        assert (node.unpacker.holds(*prepared), node.unpacker.holds(*kept)) == (False, True)
        leave(containerd, RESERVE, "second")
        await until(lambda: not (leases(containerd) or snapshots(containerd) or containerd.blobs()))
        assert not node.unpacker.holds(*kept)


async def test_reserve_holds_for_a_cache_without_one(containerd: Containerd, tmp_path: Path) -> None:
    containerd.start()
    async with running(containerd, tmp_path, reserve=0) as node:
        kept = node.images.add(build_image(layers=1, layer_size=MIB), "kept")
        filler = leave(containerd, 19 * MIB, "filler")
        with pytest.raises(Unobtainable, match="above its reserve of 16 MiB"):
            await node.unpacker.unpack(*kept)
        filler.unlink()
        await node.unpacker.unpack(*kept)
        leave(containerd, 16 * MIB, "filler")
        await until(lambda: not snapshots(containerd))


@pytest.mark.parametrize("size", [20 * MIB, 45 * MIB], ids=["beyond the reserve", "beyond the disk"])
async def test_image_that_did_not_fit_waits_for_more_space(containerd: Containerd, tmp_path: Path, size: int) -> None:
    containerd.start()
    async with running(containerd, tmp_path) as node:
        small = node.images.add(build_image(layers=1))
        await node.unpacker.unpack(*small)
        tar = layer({"zeros": bytes(size)})  # Far larger than its manifest suggests.
        large = node.images.add(image_of([tar], label="large", compressed=[gzip.compress(tar, 1)]), "kept")
        filler = leave(containerd, RESERVE + 10 * MIB, "filler")
        with pytest.raises(PeerdError):
            await node.unpacker.unpack(*large)
        reads = len(node.images.reads)
        for is_settled in (False, True, True):
            await until(
                lambda waits=is_settled: not waits or (len(leases(containerd)), snapshots(containerd)) == (1, 1)
            )
            with pytest.raises(Unobtainable, match=r"needs about|was stopped"):
                await node.unpacker.unpack(*large)
        assert len(node.images.reads) == reads
        assert (snapshots(containerd), len(leases(containerd)), node.unpacker.holds(*small)) == (1, 1, True)
        filler.unlink()
        async with asyncio.timeout(30):
            while not node.unpacker.holds(*large):  # containerd may still be deleting.
                with suppress(Unobtainable):
                    await node.unpacker.unpack(*large)


@pytest.mark.parametrize(
    ("reason", "config", "expected"),
    [
        ("prepared", None, False),
        ("prepared", "version = 2", False),
        ("prepared", 'version = 2\n[plugins."io.containerd.grpc.v1.cri"]\nimage_pull_with_sync_fs = true', True),
        ("prepared", "not TOML", True),
        ("kept", None, True),
    ],
)
async def test_prepared_layers_are_flushed_only_if_pulled_ones_are(
    containerd: Containerd, tmp_path: Path, reason: GoalReason, config: str | None, expected: bool
) -> None:
    if config is not None:
        (tmp_path / "config.toml").write_text(config)
    containerd.start()
    with patch.object(Snapshots, "unpack", autospec=True, side_effect=Snapshots.unpack) as unpack:
        async with running(containerd, tmp_path) as node:
            await node.unpacker.unpack(*node.images.add(build_image(), reason))
    assert [call.kwargs["flushes"] for call in unpack.call_args_list] == [expected, expected]


async def test_only_bytes_that_the_pull_has_received_are_requested(
    containerd: Containerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formats, "STEP_BYTES_MIN", 8000)
    containerd.start()
    async with running(containerd, tmp_path) as node:
        image = build_image()
        last = image.layers[-1]
        node.images.is_being_pulled = True
        node.images.incomplete.add(last)
        node.advertisements.publish("received", [has_received(last, 8000), has_received(last, 16_000)])
        work = asyncio.create_task(node.unpacker.unpack(*node.images.add(image)))
        await until(lambda: "Committed" in containerd.ctr("snapshots", "ls").stdout and node.images.furthest_read(last))
        assert (node.images.furthest_read(last), work.done()) == (16_000, False)
        node.images.is_being_pulled = False
        await work
        assert snapshots(containerd) == 2


async def test_slow_pull_holds_up_no_other_image_but_keeps_its_room(containerd: Containerd, tmp_path: Path) -> None:
    containerd.start()
    async with running(containerd, tmp_path) as node:
        large = build_image(seed=1, layers=1, layer_size=5 * MIB)
        node.images.is_being_pulled = True
        node.images.incomplete.add(large.layers[0])
        leave(containerd, RESERVE + 30 * MIB, "filler")
        slow = node.images.add(large)
        following = asyncio.create_task(node.unpacker.unpack(*slow))
        await until(lambda: leases(containerd))
        others = [node.images.add(build_image(seed=2)), node.images.add(build_image(seed=3), "kept")]
        async with asyncio.timeout(30):
            await asyncio.gather(*(node.unpacker.unpack(*one) for one in others))
        with pytest.raises(Unobtainable, match=r"needs about 12 MiB, but containerd's disk can spare \d MiB"):
            await node.unpacker.unpack(*node.images.add(build_image(seed=4, layers=1, layer_size=3 * MIB)))
        assert not following.done()
        node.images.incomplete.clear()
        await following
        assert all(node.unpacker.holds(*one) for one in (slow, *others))
        assert snapshots(containerd) == 5


async def test_without_a_pull_in_progress_nothing_is_unpacked_unless_all_layers_arrive(
    containerd: Containerd, tmp_path: Path
) -> None:
    containerd.start()
    async with running(containerd, tmp_path) as node:
        image = build_image()
        goal = node.images.add(image)
        del node.images.blobs[image.layers[-1]]
        with pytest.raises(Unobtainable, match="no node has"):
            await node.unpacker.unpack(*goal)
        assert [digest for digest, _ in node.images.reads].count(image.layers[0]) == 1  # Only its download.


async def test_nothing_is_unpacked_during_a_pull(containerd: Containerd, tmp_path: Path) -> None:
    containerd.start()
    containerd.ctr("snapshots", "prepare", "extract-1 sha256:0")
    async with running(containerd, tmp_path) as node, Snapshots(containerd.socket, containerd.namespace) as api:
        goal, image = node.images.add(build_image())
        node.images.has_clients = True
        work = asyncio.create_task(node.unpacker.unpack(goal, image))
        await until(lambda: node.advertisements.nodes(f"pulling {image.digest}"))
        node.images.has_clients = False  # The pull only unpacks, so other nodes may use the links.
        await until(lambda: not node.advertisements.nodes(f"pulling {image.digest}"))
        assert not (await asyncio.wait([work], timeout=0.3))[0]
        assert await api.leases("a") == []
        containerd.ctr("snapshots", "rm", "extract-1 sha256:0")
        await work
        assert node.unpacker.holds(goal, image)
        assert not node.advertisements.nodes(f"pulling {image.digest}")


async def test_another_snapshotter_is_left_alone(containerd: Containerd, tmp_path: Path) -> None:
    containerd.config.write_text(containerd.config.read_text().replace("overlayfs", "native"))
    containerd.start()
    async with running(containerd, tmp_path) as node:
        with pytest.raises(Unsuitable, match=r"snapshotter\.v1\.native, and peerd unpacks only for the snapshotter"):
            await node.unpacker.unpack(*node.images.add(build_image()))
    assert not leases(containerd)


async def test_layer_that_is_committed_while_a_pull_overtakes_counts_as_prepared(
    containerd: Containerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, is_committed, written = unpacking.Snapshots.write, asyncio.Event(), []

    async def write_with_late_response(*arguments: Any) -> bool:
        is_new = await write(*arguments)
        is_committed.set()
        await asyncio.sleep(0.5)
        return is_new

    monkeypatch.setattr(unpacking.Snapshots, "write", write_with_late_response)
    containerd.start()
    async with running(containerd, tmp_path, on_written=written.append) as node:
        image = build_image(seed=1)
        work = asyncio.create_task(node.unpacker.unpack(*node.images.add(image)))
        await is_committed.wait()
        work.cancel()
        await asyncio.wait([work])
        assert [one.digest for one in written] == [image.layers[0]]
