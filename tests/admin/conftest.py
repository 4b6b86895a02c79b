"""Fixtures: a cluster of three nodes, a registry that can be paused, and the API client of the commands."""

from collections.abc import Iterator

import pytest

from app.api.models import Preheat
from app.api_client import api
from app.api_client.node import NodeClient as NodeClient
from app.demo.registry import serving
from tests.admin.images import NAME, GatedRegistry
from tests.conftest import Cluster
from tests.support.nodes import PATIENT, Node


@pytest.fixture(scope="module")
def images() -> Iterator[GatedRegistry]:
    registry = GatedRegistry()
    with serving(registry):
        yield registry


@pytest.fixture(scope="module")
def options(images: GatedRegistry) -> list[str]:
    return ["--registry", f"{NAME}=http://127.0.0.1:{images.port}", "--chunk-size", "1MiB", "--tag-ttl", "1s"]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(3, *options)


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(3, *options, *PATIENT)


def wait_until_ended(node: Node, preheat: Preheat) -> Preheat:
    node.program.wait_until(
        lambda: api.preheat(client(node), preheat.id).state != "running", "the preheat has finished"
    )
    return api.preheat(client(node), preheat.id)


def client(node: Node) -> NodeClient:
    """The API client of the commands."""
    return NodeClient(f"http://{node.netloc}")
