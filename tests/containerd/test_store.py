"""The content store with a real containerd."""

import asyncio
import re
import signal
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from app.cache.hashing import checksum_of
from app.containerd.store.content_store import ContainerdStore, Timing
from app.containerd.store.inventory import Change, SharedBlob, ShareRule
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.source import Content, Stat
from app.errors import SourceUnavailable
from app.settings import load_settings
from app.settings.values import MirroredRegistry
from tests.containerd.daemon import Containerd
from tests.containerd.folders import flip
from tests.containerd.releases import with_each_release
from tests.support.oci import OciImage, build_image
from tests.support.waiting import until

pytestmark = pytest.mark.system

NAME = "example.local/test/app:v1"
EVERYTHING = ShareRule()
# Only events cause listings.
EVENTS_ONLY = Timing(first_interval_seconds=3600.0, list_interval_seconds=3600.0)


class Advertised:
    """The shared content according to `on_change`."""

    def __init__(self) -> None:
        self.blobs: dict[Digest, SharedBlob] = {}
        self.tags: dict[str, Digest] = {}
        self.changes = 0

    def on_change(self, change: Change) -> None:
        self.changes += 1
        for blob in change.added:
            self.blobs[blob.digest] = blob
        for digest in change.removed:
            del self.blobs[digest]
        self.tags |= change.tags_added
        for tag in change.tags_removed:
            del self.tags[tag]


class BytesSink:
    """A sink that stores the bytes."""

    def __init__(self) -> None:
        self.data = b""

    def write(self, data: bytes | memoryview) -> None:
        self.data += data

    def expect_checksum(self, checksum: bytes) -> None:
        pytest.fail("containerd has no checksums of chunks")


class Environment:
    """Creates stores and imports images."""

    def __init__(self, containerd: Containerd, executor: Executor, folder: Path) -> None:
        self.containerd = containerd
        self.advertised = Advertised()
        self._executor = executor
        self._folder = folder

    def store(
        self,
        rule: ShareRule = EVERYTHING,
        *,
        content_dir: Path | None = None,
        config: Path = Path("/nonexistent"),
        timing: Timing | None = None,
    ) -> ContainerdStore:
        options = {
            "containerd_socket": self.containerd.socket,
            "containerd_namespace": self.containerd.namespace,
            "containerd_content_dir": content_dir,
            "containerd_config": config,
            "hosts": tuple(MirroredRegistry(name, "https") for name in rule.registries),
            "share_filter": rule.pattern,
        }
        store = ContainerdStore(load_settings({}, {}).model_copy(update=options), self._executor, timing=timing)
        store.follow(self.advertised.on_change)
        return store

    def add(self, image: OciImage, *names: str) -> None:
        self.containerd.import_image(image.save(self._folder / "image.tar", *names))

    @asynccontextmanager
    async def sharing(self, image: OciImage, **options: Any) -> AsyncIterator[ContainerdStore]:
        """Import an image as NAME, and run a store that already shares it within this block."""
        self.add(image, NAME)
        async with self.store(**options).running() as store:
            await self.until_shared(image.digests)
            yield store

    async def until_shared(self, digests: set[Digest]) -> None:
        await until(lambda: set(self.advertised.blobs), f"{digests} shared", holds=lambda shared: shared == digests)


@pytest.fixture
def environment(containerd: Containerd, executor: Executor, tmp_path: Path) -> Environment:
    return Environment(containerd, executor, tmp_path)


def content_of(digest: Digest, size: int) -> Content:
    return Content(ContentKey.of_digest(digest), digest, size, Stat(size, None), None)


@pytest.fixture
def image() -> OciImage:
    return build_image()


async def fetched(store: ContainerdStore, digest: Digest, span: ByteRange) -> bytes:
    sink = BytesSink()
    await store.fetch(digest, span, sink)
    return sink.data


@with_each_release
async def test_existing_images_are_advertised(environment: Environment, image: OciImage) -> None:
    environment.add(image, NAME, "example.local/test/app:latest")
    async with environment.store().running() as store:
        await environment.until_shared(image.digests)
        for digest, data in image.blobs.items():
            assert environment.advertised.blobs[digest] == SharedBlob(digest, len(data), image.media_types[digest])
        assert environment.advertised.tags == {NAME: image.target, "example.local/test/app:latest": image.target}
        name = Name.of_tag("example.local", "test/app", "v1")
        resolution = await store.resolve(Name.of_imported(name))
        assert resolution == Resolution(len(image.blobs[image.target]), image.target, image.media_types[image.target])
        for other in (name, Name.of_pulled(name), Name.of_imported(Name.of_tag("example.local", "test/app", "v2"))):
            assert await store.resolve(other) is None
        keys = [ContentKey("url:x"), ContentKey.of_unverified(image.config, "h"), ContentKey.of_digest(image.config)]
        assert await store.find(keys) == Stat(len(image.blobs[image.config]), None, image.media_types[image.config])
        assert await store.find(keys[:2]) is None
        assert store.shared(image.foreign) is None, "the other platform is missing"
        assert not store.can_serve(content_of(image.foreign, 7))


async def test_discarded_layer_is_not_shared(environment: Environment, image: OciImage) -> None:
    environment.add(image, NAME)
    environment.containerd.ctr("content", "rm", image.layers[0])
    async with environment.store().running():
        await environment.until_shared(image.digests - {image.layers[0]})


async def test_unprotected_layer_is_not_shared(environment: Environment, image: OciImage) -> None:
    """With `discard_unpacked_layers`, a layer exists for a while, although its manifest no longer protects it."""
    environment.add(image, NAME)
    # Otherwise the garbage collector may delete the layer at once.
    environment.containerd.ctr("content", "label", image.layers[0], "containerd.io/gc.root=test")
    environment.containerd.ctr("content", "label", image.manifest, "containerd.io/gc.ref.content.l.0=")
    async with environment.store().running():
        await environment.until_shared(image.digests - {image.layers[0]})
        assert str(image.layers[0]) in environment.containerd.blobs()


@with_each_release
async def test_new_image_is_advertised_and_deleted_one_withdrawn(environment: Environment) -> None:
    first, second = build_image(seed=1), build_image(seed=2)
    async with environment.sharing(first, timing=EVENTS_ONLY) as store:
        await asyncio.to_thread(environment.add, second, "example.local/test/other:v1")
        await environment.until_shared(first.digests | second.digests)
        await asyncio.to_thread(environment.containerd.ctr, "images", "rm", NAME)
        await environment.until_shared(second.digests)
        assert environment.advertised.tags == {"example.local/test/other:v1": second.target}
        with pytest.raises(SourceUnavailable):
            await fetched(store, first.config, ByteRange(0, 1))


@with_each_release
async def test_deleted_blob_is_withdrawn(environment: Environment, image: OciImage) -> None:
    async with environment.sharing(image, timing=EVENTS_ONLY):
        await asyncio.to_thread(environment.containerd.ctr, "content", "rm", image.layers[1])
        await environment.until_shared(image.digests - {image.layers[1]})


async def test_layers_with_another_tag_stay_shared(environment: Environment, image: OciImage) -> None:
    environment.add(image, NAME, "example.local/test/app:v2")
    async with environment.store(timing=EVENTS_ONLY).running():
        await environment.until_shared(image.digests)
        await asyncio.to_thread(environment.containerd.ctr, "images", "rm", NAME)
        await until(lambda: NAME not in environment.advertised.tags, "tag withdrawn")
        assert set(environment.advertised.blobs) == image.digests


@pytest.mark.parametrize(
    ("rule", "shared"),
    [
        pytest.param(ShareRule(), {"public", "private"}, id="all"),
        pytest.param(ShareRule(frozenset({"example.local"})), {"public"}, id="hosts"),
        pytest.param(ShareRule(frozenset({"_default", "example.local"})), {"public", "private"}, id="hosts _default"),
        pytest.param(ShareRule(pattern=re.compile("^(?!private)")), {"public"}, id="share-filter"),
    ],
)
async def test_only_allowed_images_are_shared(environment: Environment, rule: ShareRule, shared: set[str]) -> None:
    images = {"public": build_image(seed=1), "private": build_image(seed=2)}
    environment.add(images["public"], "example.local/test/app:v1")
    environment.add(images["private"], "private.local/test/app:v1")
    # The CRI plugin's alias for the same image must not bypass the rule.
    environment.containerd.ctr("images", "tag", "private.local/test/app:v1", str(images["private"].config))
    async with environment.store(rule).running():
        await environment.until_shared({digest for name in shared for digest in images[name].digests})


@with_each_release
@pytest.mark.parametrize("by_file", [True, False], ids=["files", "API"])
async def test_bytes_of_all_blobs(environment: Environment, by_file: bool) -> None:
    image = build_image(layer_size=3 << 20)
    content_dir = environment.containerd.content_dir if by_file else None
    async with environment.sharing(image, content_dir=content_dir) as store:
        for digest, data in image.blobs.items():
            for span in (ByteRange(0, len(data)), ByteRange(len(data) // 3, len(data) // 2), ByteRange(0, 1)):
                assert store.can_serve(content_of(digest, len(data)))
                assert await fetched(store, digest, span) == data[span.start : span.stop]
        assert not store.can_serve(content_of(image.config, len(image.blobs[image.config]) + 1))


@with_each_release
async def test_content_folder_is_found_in_the_configuration(environment: Environment, image: OciImage) -> None:
    async with environment.sharing(image, config=environment.containerd.config) as store:
        assert store.has_files
        assert store.open_file(image.config) is not None


async def test_open_file_outlives_deletion(environment: Environment, image: OciImage) -> None:
    async with environment.sharing(image, content_dir=environment.containerd.content_dir) as store:
        [layer, _] = image.layers
        file = store.open_file(layer)
        assert file is not None
        await asyncio.to_thread(environment.containerd.ctr, "images", "rm", "--sync", NAME)
        await environment.until_shared(set())
        assert store.open_file(layer) is None
        with open(file.fileno(), "rb", closefd=False) as opened:
            assert opened.read() == image.blobs[layer]


async def test_api_is_used_without_content_folder(environment: Environment, tmp_path: Path, image: OciImage) -> None:
    async with environment.sharing(image, content_dir=tmp_path / "absent") as store:
        assert store.open_file(image.config) is None
        assert (
            await fetched(store, image.config, ByteRange(0, len(image.blobs[image.config])))
            == image.blobs[image.config]
        )


async def test_missing_file_is_withdrawn_on_read(environment: Environment, image: OciImage) -> None:
    # A regular listing would advertise the blob again.
    timing = Timing(first_interval_seconds=600)
    async with environment.sharing(image, content_dir=environment.containerd.content_dir, timing=timing) as store:
        environment.containerd.blob_file(image.layers[0]).unlink()
        with pytest.raises(SourceUnavailable, match=image.layers[0].hex):
            await fetched(store, image.layers[0], ByteRange(0, 10))
        assert set(environment.advertised.blobs) == image.digests - {image.layers[0]}
        # containerd still lists the blob. Listings after events must not advertise it again.
        other = build_image(seed=9)
        await asyncio.to_thread(environment.add, other, "example.local/test/other:v1")
        await environment.until_shared((image.digests | other.digests) - {image.layers[0]})


async def test_regular_listing_shares_blob_that_is_back(environment: Environment, image: OciImage) -> None:
    timing = Timing(list_interval_seconds=0.2)
    async with environment.sharing(image, content_dir=environment.containerd.content_dir, timing=timing) as store:
        file = environment.containerd.blob_file(image.layers[0])
        data = file.read_bytes()
        file.unlink()
        with pytest.raises(SourceUnavailable):
            await fetched(store, image.layers[0], ByteRange(0, 10))
        file.write_bytes(data)
        await environment.until_shared(image.digests)


async def test_checksums_of_chunks(environment: Environment) -> None:
    image = build_image(layer_size=100_000)
    async with environment.sharing(image) as store:
        data = image.blobs[image.layers[0]]
        chunks = [data[start : start + 4096] for start in range(0, len(data), 4096)]
        want = tuple(map(checksum_of, chunks))
        assert await store.checksums(image.layers[0], 4096) == want


async def test_corrupt_layer_stays_withdrawn(environment: Environment, image: OciImage) -> None:
    async with environment.sharing(image, timing=Timing(list_interval_seconds=0.1)) as store:
        flip(environment.containerd.blob_file(image.layers[0]))
        with pytest.raises(SourceUnavailable, match="does not match its digest"):
            await store.checksums(image.layers[0], 4096)
        rest = image.digests - {image.layers[0]}
        assert set(environment.advertised.blobs) == rest
        # When the new image is shared, a later listing has taken place.
        other = build_image(seed=9)
        await asyncio.to_thread(environment.add, other, "example.local/test/other:v1")
        await environment.until_shared(rest | other.digests)


@with_each_release
@pytest.mark.parametrize("damage", [Path.unlink, flip], ids=["missing", "corrupt"])
async def test_withdrawn_blob_is_shared_when_stored_again(
    environment: Environment, image: OciImage, damage: Callable[[Path], None]
) -> None:
    containerd = environment.containerd
    layer = image.layers[0]
    async with environment.sharing(image, content_dir=containerd.content_dir, timing=EVENTS_ONLY) as store:
        damage(containerd.blob_file(layer))
        with pytest.raises(SourceUnavailable):
            await store.checksums(layer, 4096)
        assert layer not in environment.advertised.blobs
        # These calls block the event loop, so that no listing sees containerd without the blob.
        containerd.ctr("images", "rm", "--sync", NAME)
        environment.add(image, NAME)
        await environment.until_shared(image.digests)
        assert await fetched(store, layer, ByteRange(0, len(image.blobs[layer]))) == image.blobs[layer]


async def test_corrupt_manifest_is_not_shared(environment: Environment) -> None:
    image, other = build_image(), build_image(seed=9)
    environment.add(image, NAME)
    environment.add(other, "example.local/test/other:v1")
    flip(environment.containerd.blob_file(image.manifest))
    async with environment.store().running():
        await environment.until_shared({image.target} | other.digests)


async def test_containerd_starts_later(
    absent_containerd: Containerd, executor: Executor, tmp_path: Path, image: OciImage
) -> None:
    environment = Environment(absent_containerd, executor, tmp_path)
    async with environment.store(timing=Timing(retry_seconds_max=0.2)).running() as store:
        assert "disconnected" in repr(store)
        await asyncio.to_thread(absent_containerd.start)
        await asyncio.to_thread(environment.add, image, NAME)
        await environment.until_shared(image.digests)


@with_each_release
async def test_restart_of_containerd_withdraws_nothing(environment: Environment) -> None:
    first, second = build_image(seed=1), build_image(seed=2)
    async with environment.sharing(first, timing=Timing(retry_seconds_max=0.2)) as store:
        changes = environment.advertised.changes
        await asyncio.to_thread(environment.containerd.stop, signal.SIGKILL)
        await until(lambda: "disconnected" in repr(store), "disconnected")
        assert not store.can_serve(content_of(first.config, len(first.blobs[first.config])))
        with pytest.raises(SourceUnavailable, match="disconnected"):
            await fetched(store, first.config, ByteRange(0, 1))
        await asyncio.to_thread(environment.containerd.start)
        await asyncio.to_thread(environment.add, second, "example.local/test/other:v1")
        await environment.until_shared(first.digests | second.digests)
        assert environment.advertised.changes == changes + 1
        assert await fetched(store, first.config, ByteRange(0, 5)) == first.blobs[first.config][:5]


async def test_files_are_served_without_containerd(environment: Environment, image: OciImage) -> None:
    timing = Timing(grace_seconds=0.0)
    async with environment.sharing(image, content_dir=environment.containerd.content_dir, timing=timing) as store:
        await asyncio.to_thread(environment.containerd.stop)
        await until(lambda: "disconnected" in repr(store), "disconnected")
        data = image.blobs[image.layers[0]]
        assert store.can_serve(content_of(image.layers[0], len(data)))
        assert await fetched(store, image.layers[0], ByteRange(0, len(data))) == data


async def test_blobs_without_files_are_withdrawn_without_containerd(environment: Environment, image: OciImage) -> None:
    async with environment.sharing(image, timing=Timing(grace_seconds=0.2, retry_seconds_max=0.2)):
        await asyncio.to_thread(environment.containerd.stop)
        await environment.until_shared(set())
        assert environment.advertised.tags == {}


async def test_read_after_aborted_read(environment: Environment) -> None:
    image = build_image(layer_size=8 << 20)

    class Aborted(Exception):
        pass

    class AbortingSink(BytesSink):
        def write(self, data: bytes | memoryview) -> None:
            raise Aborted

    async with environment.sharing(image) as store:
        data = image.blobs[image.layers[0]]
        with pytest.raises(Aborted):
            await store.fetch(image.layers[0], ByteRange(0, len(data)), AbortingSink())
        assert await fetched(store, image.layers[0], ByteRange(0, len(data))) == data
