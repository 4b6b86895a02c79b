"""The faults of the chaos test reach the process that serves, also in a server that usually has workers."""

import signal

import httpx
import pytest

from tests.support.blob_store import BlobStore
from tests.support.ports import listens

pytestmark = pytest.mark.system


def test_killed_blob_store_refuses_connections(blob_store: BlobStore) -> None:
    url, data = blob_store.publish("file", 100)
    assert httpx.get(url, trust_env=False).content == data
    blob_store.program.end(signal.SIGKILL)
    assert not listens(blob_store.address, blob_store.port)
