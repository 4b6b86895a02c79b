"""Tests of `layers`: which images are unpacked, under which names, and whether they fit."""

import hashlib
import json

import pytest

from app.cache.capacity import DiskSpace
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor, Platform
from app.prepare.layers import Unsuitable, capacity_for_snapshots, layers_of
from app.settings.values import Reserve
from tests.support.oci import LAYER

HERE = Platform("linux", "amd64")
BLOB = BlobDescriptor(LAYER, Digest.of(b"blob"), 4)
A, B = Digest.of(b"a"), Digest.of(b"b")


def configuration(*diff_ids: object, architecture: str = "amd64") -> bytes:
    rootfs = {"type": "layers", "diff_ids": list(map(str, diff_ids))}
    return json.dumps({"os": "linux", "architecture": architecture, "rootfs": rootfs}).encode()


def test_chain_ids_follow_the_specification_also_for_a_repeated_layer() -> None:
    second = "sha256:" + hashlib.sha256(f"{A} {B}".encode()).hexdigest()
    third = "sha256:" + hashlib.sha256(f"{second} {A}".encode()).hexdigest()
    layers = layers_of([BLOB] * 3, configuration(A, B, A), HERE)
    assert [str(layer.chain_id) for layer in layers] == [str(A), second, third]
    assert [layer.parent for layer in layers] == [None, A, Digest.parse(second)]


@pytest.mark.parametrize(
    ("blobs", "text", "reason"),
    [
        ([BLOB], configuration(A, architecture="s390x"), "it is for 'linux/s390x', and this node is linux/amd64"),
        ([BLOB], configuration(A, B), "lists 1 layers, and its configuration 2"),
        ([], configuration(), "lists 0 layers"),
        ([BLOB], configuration("sha256:1"), "not that of an image"),
        ([BLOB], b"{}", "not that of an image"),
        ([BLOB], b"\xff", "not that of an image"),
        ([BlobDescriptor(f"{LAYER}+encrypted", A, 1)], configuration(A), "encrypted"),
    ],
)
def test_an_unsuitable_image_has_a_reason(blobs: list[BlobDescriptor], text: bytes, reason: str) -> None:
    with pytest.raises(Unsuitable, match=reason):
        layers_of(blobs, text, HERE)


@pytest.mark.parametrize(
    ("disk", "reserve", "evictable", "spare"),
    [
        pytest.param(DiskSpace(1000, 500), "16%", 0, 330, id="above the reserve and a margin"),
        pytest.param(DiskSpace(1000, 160), "16%", 100, 90, id="the cache makes room"),
        pytest.param(DiskSpace(1000, 165), "16%", 0, -5, id="snapshots go before the reserve is reached"),
        pytest.param(DiskSpace(1000, 500, 1000, 79), "16%", 0, -1, id="few inodes"),
        pytest.param(DiskSpace(1000, 175), "0", 0, 5, id="a cache without a reserve"),
        pytest.param(DiskSpace(1000, 500, 1000, 79), "0", 0, -1, id="few inodes, and a cache without a reserve"),
        pytest.param(DiskSpace(1000, 160), "10%", 100, -10, id="the cache would make room too late"),
        pytest.param(DiskSpace(1000, 500), "30%", 100, 290, id="a larger reserve"),
    ],
)
def test_spare_bytes(disk: DiskSpace, reserve: str, evictable: int, spare: int) -> None:
    assert capacity_for_snapshots(disk, Reserve.parse(reserve), evictable=evictable).spare == spare
