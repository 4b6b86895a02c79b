"""By default, a node uses upstream's response about a model or a URL for five seconds. Asking again is cheap."""

import time
from collections.abc import Iterator

import pytest

from tests.hub.repositories import ACCEPTED, FILES, RIGHT
from tests.support.hub import Hub
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, file

pytestmark = pytest.mark.system

SECONDS = 5


@pytest.fixture(scope="module")
def node(hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    options = "--hub", f"hf={hub.url}", "--upstream-allow", "localhost:*"
    with running_alone(tmp_path_factory.mktemp("node"), *options) as node:
        yield node


def test_changes_are_noticed_after_five_seconds(node: Node, hub: Hub, origin: Origin) -> None:
    url = origin.at("/changing", file(b"old", ETag='"1"'))
    repository = hub.repository("org/changing")
    repository.push({"config.json": b"old"})
    targets = f"/blobs/{url}", "/hf/org/changing/resolve/main/config.json"
    began = time.monotonic()
    assert [node.ask(target).body for target in targets] == [b"old"] * 2
    origin.at("/changing", file(b"new", ETag='"2"'))
    repository.push({"config.json": b"new"})
    repeated = [node.ask(target).body for target in targets]
    assert repeated == [b"old"] * 2 or time.monotonic() - began >= SECONDS
    time.sleep(SECONDS)
    assert [node.ask(target).body for target in targets] == [b"new"] * 2


def test_access_is_checked_again_without_the_list_of_files(node: Node, hub: Hub) -> None:
    repositories = [hub.repository(name, tokens=ACCEPTED) for name in ("org/still", "org/revoked")]
    targets = [f"/hf/{one.name}/resolve/{one.push(FILES)}/w.bin" for one in repositories]
    assert [node.ask(target, headers=RIGHT).status for target in targets] == [200, 200]
    repositories[1].tokens = frozenset()
    time.sleep(SECONDS)
    hub.requests.clear()
    assert [node.ask(target, headers=RIGHT).status for target in targets] == [200, 403]
    assert not [target for _, target, token in hub.requests if "/tree/" in target and token]


def test_useless_list_of_files_is_not_requested_again(node: Node, hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub, "has_lists", False)
    commit = hub.repository("org/unlisted").push(FILES)
    assert node.ask(f"/hf/org/unlisted/resolve/{commit}/config.json").status == 200
    time.sleep(SECONDS)
    assert node.ask(f"/hf/org/unlisted/resolve/{commit}/w.bin").status == 200
    assert sum("org/unlisted/tree/" in target for _, target, _ in hub.requests) == 1
