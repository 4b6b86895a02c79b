"""Stored labels and reported downloads. A change of the stored form needs a step in `app/migrations`."""

import json
from pathlib import Path

from app.cache.layout import Layout, read_whole, write_whole
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.content.source import Content, Stat
from app.observability.content_labels import Labels
from app.observability.formats import Label, bytes_per_bit
from app.observability.upstream_copies import UpstreamDownloads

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
    assert (received.name, received.bitmap) == ("files.test/a", 0b110)
    assert received.content == "89f1d4a964e2692ae74d5aca131b2c0b"
