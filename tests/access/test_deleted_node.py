"""What upstream has said about a kept model outlives the node that heard it."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.keep.lists import QUICK, STORAGE_OF_HUB, wait, write_list
from tests.support.hub import running_hub
from tests.support.made import content
from tests.support.nodes import INSECURE, PATIENT, Node, end_node, joining, running_nodes, start_node
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

MAIN = "/hf/org/gated/resolve/main"
FILES = {"config.json": b'{"layers": 2}', "model.bin": content("gated weights", 200_000)}


def files_for(node: Node, token: str, *folders: str) -> set[str]:
    """The files that a client gets from any folder. Requests run together, because a node retries each in an outage."""
    asked = [(folder, path) for folder in folders or [MAIN] for path in FILES]
    ask = partial(node.ask, headers={"Authorization": f"Bearer {token}"})
    with ThreadPoolExecutor(len(asked)) as pool:
        replies = pool.map(ask, map("/".join, asked))
    got = [(path, reply.body) for (_, path), reply in zip(asked, replies, strict=True) if reply.status < 400]
    assert all(body == FILES[path] for path, body in got)
    return {path for path, _ in got}


def test_token_that_a_deleted_node_saw_refused_gets_nothing_at_a_new_node(tmp_path: Path) -> None:
    """The keeper has accepted that token itself. The valid one was used only at the deleted node."""
    with running_hub() as hub:
        repository = hub.repository("org/gated", tokens=frozenset({"of-nodes", "revoked", "valid"}))
        commit = repository.push(FILES)
        login = write_auths(tmp_path, {hub.url.removeprefix("http://"): {"username": "any", "password": "of-nodes"}})
        options = [
            *write_list(tmp_path / "peerd.yaml", [{"model": "hf://org/gated", "node-selector": {"pool": "system"}}]),
            *("--hub", f"hf={hub.url}", "--registry-auth", str(login), "--consent-ttl", "1s"),
            *STORAGE_OF_HUB,
            *QUICK,
            *PATIENT,
        ]
        with running_nodes(tmp_path, 2, *options, each=[["--node-label=pool=system"], []]) as (keeper, deleted):
            wait(deleted, "hf://org/gated")
            assert files_for(keeper, "revoked") == files_for(deleted, "revoked") == FILES.keys()
            assert files_for(deleted, "valid") == FILES.keys()
            repository.tokens -= {"revoked"}
            deleted.program.wait_until(lambda: not files_for(deleted, "revoked"), "passing the refusal on")
            end_node(deleted)
            hub.stop()

            new = start_node(tmp_path, "new", "127.0.0.3", [*INSECURE, *joining(keeper, "static"), *options])
            try:
                new.program.wait_until_ready()
                for node in (keeper, new):
                    node.program.wait_until(partial(node.sees_alive, 2), "seeing 2 members alive")
                new.program.wait_until(lambda: files_for(new, "valid") == FILES.keys(), "serving the valid token")

                by_commit = [f"{route}/org/gated/resolve/{commit}" for route in ("/hf", f"/blobs/{hub.url}")]
                assert files_for(new, "revoked", MAIN, *by_commit) == files_for(keeper, "revoked") == set()
            finally:
                end_node(new)
