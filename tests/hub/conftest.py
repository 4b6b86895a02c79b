"""Three nodes with a simulated hub."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.support.forked import forked_peerd
from tests.support.hub import Hub, running_hub
from tests.support.hub_client import Client, ClientError, contents
from tests.support.needs import CACHE
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed

REAL_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOKEN = "hf_" + "right" * 7
"""As long as llama.cpp requires."""


@pytest.fixture(scope="module")
def hub() -> Iterator[Hub]:
    with running_hub() as server:
        yield server


def options(hub: Hub) -> list[str]:
    """The options of a node for this hub.

    Its large files are on `localhost`, so that redirects lead to another origin.
    """
    return [
        "--hub",
        f"hf={hub.url}",
        "--hub",
        f"mirror={hub.url}/",
        "--upstream-allow",
        "localhost:*",
        "--tag-ttl",
        "1s",
    ]


@pytest.fixture(scope="module")
def nodes(hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with running_nodes(tmp_path_factory.mktemp("nodes"), 3, *options(hub)) as running:
        yield running


@pytest.fixture(scope="module")
def patient_nodes(hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with running_nodes(tmp_path_factory.mktemp("patient-nodes"), 3, *options(hub), *PATIENT) as running:
        yield running


@contextmanager
def preheated_without_hub(folder: Path, models: Mapping[str, tuple[Mapping[str, bytes], str | None]]) -> Iterator[Node]:
    """Preheat one node, stop the hub, restart all nodes, and return another node. `models` has files and tokens."""
    with running_hub() as hub, running_nodes(folder, 2, *options(hub), *PATIENT) as nodes:
        for name, (files, token) in models.items():
            hub.repository(name, tokens=frozenset({token}) if token else None).push(files)
            arguments = ("preheat", "--node", nodes[0].netloc, "--nodes", "1", f"hf://{name}")
            preheat = Client(hub.url, folder / "operator", token).run(forked_peerd(), *arguments)
            assert preheat.returncode == 0, preheat.stderr
        hub.stop()
        with nodes[1].program.stopped(), nodes[0].program.stopped():
            pass
        for node in nodes:
            node.program.wait_until(partial(node.sees_alive, 2), "seeing 2 members alive")
        wait_until_agreed(nodes)
        yield nodes[1]


@pytest.fixture
def client(tmp_path: Path) -> Callable[..., Client]:
    """Creates clients of a node, each with an empty cache."""
    clients: list[Client] = []

    def make(node: Node, token: str | None = None, *, is_old: bool = False) -> Client:
        clients.append(Client(f"http://{node.netloc}/hf", tmp_path / f"home-{len(clients)}", token, is_old))
        return clients[-1]

    return make


@pytest.fixture(scope="session")
def real_model() -> dict[str, bytes]:
    """The files of `sentence-transformers/all-MiniLM-L6-v2`, downloaded once from the Hugging Face Hub."""
    home = CACHE / "hub"
    wanted = ["*.json", "*.txt", "model.safetensors"]
    try:
        folder = Client(None, home).call("snapshot_download", repo_id=REAL_MODEL, allow_patterns=wanted)
    except ClientError as error:
        pytest.skip(f"The model {REAL_MODEL} cannot be downloaded: allow access to the Hugging Face Hub\n{error}")
    return contents(folder)
