"""Stored labels, totals and pulls, and reported downloads. A change of what is stored needs `app/migrations`."""

import asyncio
import json
import shutil
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from app.admin.stored_reports import LOG_BYTES_MAX, StoredReports
from app.cache.layout import Layout, read_whole, write_whole
from app.concurrency.saving import SAVE_SECONDS
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.content.source import Content, Stat
from app.download.wait_cause import WaitCause
from app.observability.content_labels import Labels
from app.observability.formats import BlobDownload, Label, Totals, bytes_per_bit
from app.observability.metrics import Metrics
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.documents import Load
from app.pull_tracker.record import Bytes, Pull
from app.pull_tracker.tracker import RECORDS_MAX
from app.pull_tracker.watch import Pulls

LABELS = [
    Label("image", "reg.test/app:v1", "sha256:a", 1, scope="abcd"),
    Label("file", "https://files.test/a", "url:1", 2),
    Label("model", "hf://org/model@c", "sha256:b", 3),
]
STORED = {
    "consent": "auto",
    "labels": [
        {"kind": "image", "name": "reg.test/app:v1", "content": "sha256:a", "size": 1, "scope": "abcd"},
        {"kind": "file", "name": "https://files.test/a", "content": "url:1", "size": 2},
        {"kind": "model", "name": "hf://org/model@c", "content": "sha256:b", "size": 3},
    ],
}


async def test_labels_are_written(tmp_path: Path) -> None:
    labels = Labels(Layout(tmp_path), "auto")
    async with labels.stored(set):
        for label in LABELS:
            labels.add(label, is_anonymous=True)
    assert json.loads(read_whole(tmp_path / "v2/labels.json")) == STORED


async def test_labels_are_read(tmp_path: Path) -> None:
    write_whole(tmp_path / "v2/labels.json", json.dumps(STORED))
    labels = Labels(Layout(tmp_path), "auto")
    async with labels.stored(set):
        assert list(labels) == LABELS


def test_sizes_of_pieces() -> None:
    assert [bytes_per_bit(size) for size in (1, 64 << 20, (64 << 20) + 1)] == [64 << 10, 64 << 10, 128 << 10]


def test_reported_download() -> None:
    copies = UpstreamDownloads("auto")
    content = Content(
        ContentKey("url:1"),
        None,
        1 << 20,
        Stat(1 << 20, None),
        FileAtUrl("https://files.test/a", requester=Requester.NODE),
    )
    copies.record_upstream_bytes(content, ByteRange(65_536, 131_073))
    (received,) = copies.newest_first()
    assert (received.name, received.bitmap) == ("files.test/…6a50dc85", 0b110)
    assert received.content == "89f1d4a964e2692ae74d5aca131b2c0b"


DIGEST = f"sha256:{'a' * 64}"
TOTALS = {"since": 1, "delivered": 20, "upstream": 3, "bypassed": 4, "unused_prepared": 5}
PULL = {
    "image": "reg.test/app:v1",
    "registry": "reg.test",
    "digest": DIGEST,
    "state": "failed",
    "error": "error",
    "began_at": 1.5,
    "seconds": 2.5,
    "last_byte_seconds": 0.5,
    "bytes": [1, 2, 3, 4, 5, 6, 7],
    "waited_for": ["peer", "b"],
    "waited_seconds": 0.25,
    "has_stale_tag": True,
    "is_before_peerd": True,
    "is_excluded": False,
    "snapshotter": "stargz",
}
PULLS = {"pulls": [PULL], "prepared_at": {DIGEST: 8.5}, "downloads": [{"blob": "b", "size": 1, "received": 2, "at": 3}]}


class Process:
    """A process that has served 100 bytes, and may show only the image names in `shown`."""

    def __init__(self, folder: Path) -> None:
        self.pulls = Pulls(MagicMock(), Metrics("a"), is_first_run=False)
        self.downloads = UpstreamDownloads("auto")
        load = Load(0, 0, 100, 0, 0, 0, 0, 0, 0)
        self.shown: set[str] = set()
        self.reports = StoredReports(Layout(folder), lambda: load, self.pulls, self.downloads, self.shown.intersection)


async def test_totals_and_pulls_are_read_and_written_without_private_names(tmp_path: Path) -> None:
    write_whole(tmp_path / "v2/totals.json", json.dumps(TOTALS))
    write_whole(tmp_path / "v2/pulls.json", json.dumps(PULLS))
    process = Process(tmp_path)
    async with process.reports.stored():
        assert process.reports.totals() == Totals(since=1, delivered=120, upstream=3, bypassed=4, unused_prepared=5)
        assert process.downloads.of_registries() == (BlobDownload("b", size=1, received=2, at=3),)
        assert process.pulls.records() == [
            Pull(
                image="reg.test/app:v1",
                registry="reg.test",
                digest=Digest.parse(DIGEST),
                state="failed",
                error="error",
                began_at=1.5,
                seconds=2.5,
                last_byte_seconds=0.5,
                bytes=Bytes(present=1, prepared=2, cache=3, peer=4, upstream=5, bypassed=6, lazy=7),
                waited_for=WaitCause("peer", "b"),
                waited_seconds=0.25,
                has_stale_tag=True,
                is_before_peerd=True,
                snapshotter="stargz",
            )
        ]
    assert json.loads(read_whole(tmp_path / "v2/totals.json")) == TOTALS | {"delivered": 120}
    assert json.loads(read_whole(tmp_path / "v2/pulls.json")) == PULLS | {"pulls": [PULL | {"image": ""}]}


async def test_files_that_cannot_be_used_cost_only_their_figures(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "v2/pulls.json").mkdir(parents=True)  # It can be neither read nor replaced.
    (tmp_path / "v2/totals.json").write_text(json.dumps(TOTALS)[:20])
    async with Process(tmp_path).reports.stored():
        pass
    assert json.loads(read_whole(tmp_path / "v2/totals.json"))["delivered"] == 100
    assert "could not save" in caplog.text


async def test_changes_are_read_up_to_the_first_line_that_does_not_belong(tmp_path: Path) -> None:
    text = json.dumps(PULLS)
    write_whole(tmp_path / "v2/pulls.json", text)
    added = {"pulls": [PULL | {"began_at": 9}], "prepared_at": {}, "downloads": []}
    line = json.dumps({"added": added, "dropped_pulls": [0], "used_layers": [DIGEST], "dropped_downloads": [0]})
    (tmp_path / "v2/pulls.log").write_text(f"{zlib.crc32((text + line).encode()):08x} {line}\n00000000 {line[:9]}")
    process = Process(tmp_path)
    async with process.reports.stored():
        assert [one.began_at for one in process.pulls.records()] == [9]
        assert (process.pulls.served_bytes.unused_layers(), process.downloads.of_registries()) == ({}, ())


def pull_at(began_at: int) -> Pull:
    return Pull(image="reg.test/app:v1", registry="reg.test", began_at=began_at, bytes=Bytes())


@pytest.fixture
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A save then ends before virtual time goes on."""

    async def call[Result](function: Callable[[], Result]) -> Result:
        return function()

    monkeypatch.setattr(asyncio, "to_thread", call)


async def records_after_a_kill(folder: Path) -> list[Pull]:
    copy = shutil.copytree(folder, folder.with_name("killed"), dirs_exist_ok=True)
    later = Process(copy)
    async with later.reports.stored():
        return later.pulls.records()


@pytest.mark.usefixtures("without_threads")
async def test_a_pull_writes_only_its_own_record(tmp_path: Path) -> None:
    folder = tmp_path / "cache"
    process = Process(folder)
    process.shown.add("reg.test/app:v1")
    process.pulls.restore(map(pull_at, range(RECORDS_MAX)))
    async with process.reports.stored():
        await asyncio.sleep(SAVE_SECONDS + 1)
        before = (folder / "v2/pulls.json").read_bytes()
        for number in range(4):
            process.pulls.restore([pull_at(RECORDS_MAX + number)])
            await asyncio.sleep(2 * SAVE_SECONDS)
        assert (folder / "v2/pulls.json").read_bytes() == before
        assert (folder / "v2/pulls.log").stat().st_size < 4 << 10
        assert await records_after_a_kill(folder) == process.pulls.records()

        for number in range(2, 6):
            process.pulls.restore(pull_at(number * RECORDS_MAX + place) for place in range(RECORDS_MAX // 2))
            await asyncio.sleep(SAVE_SECONDS)
            assert sum(one.stat().st_size for one in folder.glob("v2/*.log")) <= LOG_BYTES_MAX
        process.pulls.restore([pull_at(9 * RECORDS_MAX)])
        await asyncio.sleep(SAVE_SECONDS)
    assert not (folder / "v2/pulls.log").exists(), "the previous release reads only pulls.json"
    assert await records_after_a_kill(folder) == process.pulls.records()


@pytest.mark.usefixtures("without_threads")
async def test_name_that_is_no_longer_shown_leaves_the_disk(tmp_path: Path) -> None:
    process = Process(tmp_path)
    process.shown.add("reg.test/gone:v1")

    def is_on_disk() -> bool:
        return any(b"gone" in one.read_bytes() for one in (tmp_path / "v2").iterdir())

    async with process.reports.stored():
        await asyncio.sleep(SAVE_SECONDS + 1)
        process.pulls.restore([replace(pull_at(1), image="reg.test/gone:v1")])
        await asyncio.sleep(SAVE_SECONDS)
        assert is_on_disk()
        process.shown.clear()
        await asyncio.sleep(SAVE_SECONDS)
        assert not is_on_disk()
