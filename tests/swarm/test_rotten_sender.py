"""A real node whose disk has damaged a chunk in the middle of a run."""

from pathlib import Path

import pytest

from tests.support.blob_store import BlobStore
from tests.support.nodes import PATIENT, running_nodes, wait_until_agreed

pytestmark = pytest.mark.system

CHUNK, CHUNKS = 64 << 10, 256


def test_sender_learns_of_its_damage_and_is_still_asked(blob_store: BlobStore, tmp_path: Path) -> None:
    url, data = blob_store.publish("rotten", CHUNKS * CHUNK)
    with running_nodes(tmp_path, 2, "--chunk-size", "64KiB", *PATIENT) as (receiver, sender):
        assert sender.ask(f"/blobs/{url}").body == data
        with sender.program.stopped(), next(tmp_path.glob("node-2/**/data")).open("r+b") as file:
            file.seek(21 * CHUNK + 5)
            file.write(b"rot on the disk")
        wait_until_agreed([receiver, sender])
        assert receiver.ask(f"/blobs/{url}").body == data
        sender.wait_for_metric("peerd_corrupt_chunks_total", 1, source="cache")
        assert receiver.settled_metric("peerd_received_bytes_total", source="upstream") <= len(data) // 4
        assert "wrong checksum" not in receiver.program.log.read_text()
