"""The requests that a node sends to the hub before it responds to a client, and which of them go out together."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.hub.conftest import options
from tests.hub.repositories import ACCEPTED, FILES, RIGHT, WRONG, document
from tests.support.hub import Hub
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed

pytestmark = pytest.mark.system

type Request = tuple[str, str, str | None]


@pytest.fixture(scope="module")
def nodes(hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    hub.page_files = 1000
    lifetimes = "--tag-ttl=300s", "--consent-ttl=300s"
    with running_nodes(tmp_path_factory.mktemp("nodes"), 2, *options(hub), *lifetimes, *PATIENT) as nodes:
        yield nodes


@contextmanager
def round_trips(hub: Hub, *trips: list[Request]) -> Iterator[None]:
    """Expect exactly these requests, one list after another.

    The hub responds to no request of a list until all of them have arrived. So a node that sends them one after another
    fails the test.
    """
    waiting = [(threading.Barrier(len(trip), timeout=10), [request[1:] for request in trip]) for trip in trips]

    def wait_for_the_others(target: str, token: str | None) -> None:
        for barrier, missing in waiting:
            if (target, token) in missing:
                missing.remove((target, token))
                barrier.wait()
                return

    hub.requests.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hub, "before", wait_for_the_others)
        yield
    assert not any(barrier.broken for barrier, _ in waiting)
    # On a busy host, a node may also probe whether the hub is down.
    sent = [request for request in hub.requests if "/commits/" not in request[1]]
    for trip in trips:
        assert set(sent[: len(trip)]) == set(trip)
        del sent[: len(trip)]
    assert not sent


def description(name: str, token: str | None = None) -> Request:
    return "GET", f"/api/models/{name}/revision/main", token


def tree(name: str, commit: str, token: str | None = None) -> Request:
    return "GET", f"/api/models/{name}/tree/{commit}?recursive=true", token


def head(name: str, revision: str, path: str, token: str | None = None) -> Request:
    return "HEAD", f"/{name}/resolve/{revision}/{path}", token


def redirected(name: str, commit: str, path: str, token: str | None = None, method: str = "HEAD") -> Request:
    """The second request for a small file. The simulated hub has the file's hash only there."""
    return method, f"/api/resolve-cache/{name}/resolve/{commit}/{path}", token


def begin_snapshot(node: Node, name: str, headers: dict[str, str] | None = None) -> None:
    """Send the requests with which `snapshot_download` begins."""
    described = document(node, f"{name}/revision/main", headers)
    assert described["tags"] == ["from the hub"]
    assert document(node, f"{name}/tree/{described['sha']}?recursive=True&expand=False", headers)


@pytest.mark.parametrize("sample", ["config.json", "model_index.json"])
def test_each_node_tests_the_access_together_with_the_file_list(hub: Hub, nodes: list[Node], sample: str) -> None:
    name = f"org/with-{sample}"
    commit = hub.repository(name).push({sample: b"{}", "a.txt": b"a", "w.bin": FILES["w.bin"]})
    together = [tree(name, commit), head(name, commit, sample)]
    for node in nodes:
        with round_trips(hub, [description(name)], together, [redirected(name, commit, sample)]):
            begin_snapshot(node, name)
        assert node.ask(f"/hf/{name}/resolve/{commit}/w.bin").body == FILES["w.bin"]
        wait_until_agreed(nodes)
    assert hub.copies(FILES["w.bin"]) == 1


def test_token_is_tested_together_with_the_file_list(hub: Hub, nodes: list[Node]) -> None:
    name, token = "org/private", "hf_right"
    commit = hub.repository(name, tokens=ACCEPTED, is_private=True).push(FILES)
    with round_trips(
        hub,
        [description(name)],
        [description(name, token)],
        [tree(name, commit, token), head(name, commit, "config.json", token), head(name, commit, "config.json")],
        [redirected(name, commit, "config.json", token)],
    ):
        begin_snapshot(nodes[0], name, RIGHT)
    for revision in ("main", commit):
        target = f"/hf/api/models/{name}/revision/{revision}"
        assert [nodes[0].ask(target, headers=headers).status for headers in ({}, WRONG)] == [401, 404]


def test_single_files(hub: Hub, nodes: list[Node]) -> None:
    name, path = "org/single", "config.json"
    commit = hub.repository(name).push(FILES)
    with round_trips(
        hub,
        [head(name, "main", path)],
        [redirected(name, commit, path)],
        [tree(name, commit), head(name, commit, path)],
        [redirected(name, commit, path)],
        [("GET", f"/{name}/resolve/{commit}/{path}", None)],
        [redirected(name, commit, path, method="GET")],
    ):
        assert nodes[0].ask(f"/hf/{name}/resolve/main/{path}", method="HEAD").status == 200
    with round_trips(hub):
        assert nodes[0].ask(f"/hf/{name}/resolve/main/{path}").body == FILES[path]
        assert nodes[0].ask(f"/hf/{name}/resolve/main/adapter_config.json", method="HEAD").status == 404
        assert nodes[0].ask(f"/hf/{name}/resolve/main/w.bin", method="HEAD").status == 200
