"""Real clients get a preheated model through another node, after a restart of all nodes and while the hub is down."""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.hub.conftest import TOKEN, preheated_without_hub
from tests.support.conda_programs import conda_folder
from tests.support.hub_client import Client, contents
from tests.support.nodes import Node

pytestmark = pytest.mark.system

GGUF = "model-Q4_K_M.gguf"
TOKENS = {"org/open": None, "org/gated": TOKEN}
FILES = {
    name: {
        "README.md": b"# A model",
        "config.json": name.encode(),
        "a b/c+d.txt": b"words",
        "empty.txt": b"",
        GGUF: random.Random(name).randbytes(1_500_000),
    }
    for name in TOKENS
}

Clients = Callable[..., Client]
each_model = pytest.mark.parametrize("name", TOKENS)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    models = {name: (FILES[name], token) for name, token in TOKENS.items()}
    with preheated_without_hub(tmp_path_factory.mktemp("nodes"), models) as running:
        yield running


@each_model
@pytest.mark.parametrize("is_old", [False, True], ids=["current", "0.34"])
def test_snapshot_download(node: Node, client: Clients, name: str, is_old: bool) -> None:
    folder = client(node, TOKENS[name], is_old=is_old).call("snapshot_download", repo_id=name)
    assert contents(folder) == FILES[name]


@each_model
def test_hf_download_and_cache_verify(node: Node, client: Clients, name: str) -> None:
    user = client(node, TOKENS[name])
    for arguments in (("download", name), ("cache", "verify", "--fail-on-missing-files", name)):
        run = user.run("hf", *arguments)
        assert run.returncode == 0, run.stderr
    (snapshot,) = user.home.glob("hub/*/snapshots/*")
    assert contents(str(snapshot)) == FILES[name]


@each_model
def test_llama_cpp(node: Node, client: Clients, name: str) -> None:
    user = client(node, TOKENS[name])
    run = user.run(conda_folder("llama.cpp") / "llama-completion", "-hf", name)  # Then it finds no weights in the file.
    assert [file.read_bytes() for file in Path(user.home).rglob(GGUF)] == [FILES[name][GGUF]], run.stderr


def test_public_model_goes_to_any_token(node: Node) -> None:
    reply = node.ask("/hf/org/open/resolve/main/config.json", headers={"Authorization": "Bearer hf_new"})
    assert reply.body == b"org/open"


@pytest.mark.parametrize("headers", [{}, {"Authorization": "Bearer hf_wrong"}], ids=["no token", "another token"])
def test_gated_model_goes_to_no_other_client(node: Node, headers: dict[str, str]) -> None:
    accepted = {"Authorization": f"Bearer {TOKEN}"}
    commit = node.ask("/hf/org/gated/resolve/main/config.json", headers=accepted).headers["x-repo-commit"]
    for target in (
        f"org/gated/resolve/main/{GGUF}",
        f"org/gated/resolve/{commit}/config.json",
        f"api/models/org/gated/tree/{commit}",
    ):
        assert node.ask(f"/hf/{target}", headers=accepted).status == 200
        assert node.ask(f"/hf/{target}", headers=headers).status == 502
