"""A node that is short of CPU time leaves a pull to containerd, unless much of it is done."""

import math
from contextlib import nullcontext, suppress
from unittest.mock import AsyncMock, Mock

import pytest

from app.concurrency.cpu_time import CpuReading
from app.containerd.store.snapshots import ChainedLayer, Write
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.prepare import pipelining
from app.prepare.arriving_layers import ArrivingLayers
from app.prepare.layers import Unsuitable
from tests.support.oci import LAYER

MIB = 1 << 20
DIGEST = Digest.of(b"layer")
LAYERS = [ChainedLayer(BlobDescriptor(LAYER, DIGEST, 50 * MIB), DIGEST, DIGEST, None)]


@pytest.mark.parametrize(("starved_from", "stored"), [(0, 0), (7, 7), (8, 50), (math.inf, 50)])
async def test_starved_node_gives_up_only_at_first(starved_from: float, stored: int) -> None:
    """Both numbers are MiB."""
    write = AsyncMock()

    async def download(_digest: Digest, write: Write) -> None:
        for _ in range(50):
            await write(bytes(MIB))

    source = ArrivingLayers(
        AsyncMock(writer=lambda *_: nullcontext(write)),
        AsyncMock(),
        Mock(),
        LAYERS,
        repository=Mock(),
        download=download,
        on_unpacked=Mock(),
        is_starved=lambda: write.await_count >= starved_from,
    )
    with suppress(Unsuitable):
        await source.store(LAYERS, "lease")
    assert write.await_count == stored


@pytest.mark.parametrize(("used", "waited", "is_starved"), [(0.1, 2.0, True), (0.01, 0.1, False), (2.0, 3.0, False)])
def test_only_long_waits_for_little_cpu_time_count(monkeypatch, used: float, waited: float, is_starved: bool) -> None:
    manifest = pipelining.ServedManifest(Mock(), Mock(), Mock(), [], CpuReading(50.0, 50.0))
    monkeypatch.setattr(pipelining, "read_cpu", lambda: CpuReading(50.0 + used, 50.0 + waited))
    assert manifest.is_starved() is is_starved
