"""Fixtures of several files. A file that needs a node with other options defines its own `options`."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.conftest import Cluster
from tests.support.certificates import certify
from tests.support.nodes import PATIENT, Node, running_alone
from tests.support.origin import Origin


@pytest.fixture(scope="module")
def authority(new_folder: Callable[[], Path]) -> Path:
    """The folder with the cluster's CA and the certificates of two nodes, created by `peerd certs`."""
    folder = new_folder()
    certify(folder, {"node-1": "127.0.0.1", "node-2": "127.0.0.2"})
    return folder


@pytest.fixture(scope="module")
def options(origin: Origin) -> list[str]:
    return ["--registry", f"origin.test={origin.url}"]


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], options: list[str]) -> Iterator[Node]:
    with running_alone(new_folder(), *options) as node:
        yield node


@pytest.fixture(scope="module")
def nodes(cluster: Cluster) -> list[Node]:
    return cluster(3)


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster) -> list[Node]:
    return cluster(3, *PATIENT)
