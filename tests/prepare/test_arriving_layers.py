"""A node that is short of CPU time leaves a pull to containerd, unless much of it is done."""

import math
from contextlib import nullcontext, suppress
from unittest.mock import AsyncMock, Mock

import pytest

from app.concurrency.cpu_time import CpuReading
from app.containerd.store.snapshots import ChainedLayer, Write
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.prepare import arriving_layers
from app.prepare.layers import Unsuitable
from tests.support.oci import LAYER

MIB = 1 << 20
DIGEST = Digest.of(b"layer")
LAYERS = [ChainedLayer(BlobDescriptor(LAYER, DIGEST, 50 * MIB), DIGEST, DIGEST, None)]


@pytest.mark.parametrize(("starved_from", "stored"), [(0, 0), (7, 7), (8, 50), (math.inf, 50)])
async def test_starved_node_gives_up_only_at_first(monkeypatch, starved_from: float, stored: int) -> None:
    """Both numbers are MiB."""
    write = AsyncMock()
    monkeypatch.setattr(arriving_layers, "read_cpu", lambda: CpuReading(0.0, 0.0))

    async def download(_digest: Digest, write: Write) -> None:
        for position in range(50):
            if position == starved_from:
                monkeypatch.setattr(arriving_layers, "read_cpu", lambda: CpuReading(0.1, 2.0))
            await write(bytes(MIB))

    containerd = AsyncMock(writer=lambda *_: nullcontext(write))
    source = arriving_layers.ArrivingLayers(
        containerd, AsyncMock(), Mock(), LAYERS, repository=Mock(), download=download, on_unpacked=Mock()
    )
    with suppress(Unsuitable):
        await source.store(LAYERS, "lease")
    assert write.await_count == stored
