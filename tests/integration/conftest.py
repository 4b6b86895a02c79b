"""Fixtures of several files. A file that needs a node with other options defines its own."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.certificates import certify


@pytest.fixture(scope="module")
def authority(new_folder: Callable[[], Path]) -> Path:
    """The folder with the cluster's CA and the certificates of two nodes, created by `peerd certs`."""
    folder = new_folder()
    certify(folder, {"node-1": "127.0.0.1", "node-2": "127.0.0.2"})
    return folder
