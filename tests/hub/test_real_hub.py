"""A real model comes from the Hugging Face Hub itself, through two nodes."""

from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from tests.hub.conftest import REAL_MODEL
from tests.support.hub_client import Client, contents
from tests.support.nodes import PATIENT, AtLeast, running_nodes, wait_until_agreed

pytestmark = [pytest.mark.system, pytest.mark.internet]

HUB = "https://huggingface.co"


@pytest.fixture(scope="session")
def reachable_hub() -> str:
    """`real_model` does not show that the hub is reachable, because it may come from the tests' cache."""
    try:
        httpx.get(f"{HUB}/{REAL_MODEL}/resolve/main/config.json", follow_redirects=True, timeout=20).raise_for_status()
    except httpx.HTTPError as error:
        pytest.skip(f"The model {REAL_MODEL} cannot be downloaded: allow access to the Hugging Face Hub\n{error}")
    return HUB


def test_second_node_does_not_download_from_the_hub(
    reachable_hub: str, real_model: dict[str, bytes], client: Callable[..., Client], new_folder: Callable[[], Path]
) -> None:
    weights_size = len(real_model["model.safetensors"])
    with running_nodes(new_folder(), 2, "--hub", f"hf={reachable_hub}", *PATIENT) as nodes:
        for node in nodes:
            wait_until_agreed(nodes)
            folder = client(node).call("snapshot_download", repo_id=REAL_MODEL, allow_patterns=list(real_model))
            assert contents(folder) == real_model
            node.wait_for_metric("peerd_served_bytes_total", AtLeast(weights_size))
        from_hub = sum(node.settled_metric("peerd_received_bytes_total", source="upstream") for node in nodes)
    assert weights_size <= from_hub < 1.5 * weights_size
