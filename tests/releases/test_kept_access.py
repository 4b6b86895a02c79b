"""What a release has kept, granted and refused stays so after a rolling upgrade, all within one outage.

Nodes of different versions share no grants, so some pulls may fail during the upgrade. No refused client gets in.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from tests.access.world import basic
from tests.keep.lists import QUICK, STORAGE_OF_HUB, wait, write_list
from tests.releases.nodes import THIS_TREE, running_releases, wait_until_joined
from tests.releases.upstream import ALL_PARTS, OUTAGE, Repository
from tests.support.hub import Hub, running_hub
from tests.support.made import content
from tests.support.nodes import Node, end_node
from tests.support.origin import Origin, always, file
from tests.support.releases import LAST_RELEASE
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

MODEL, FILES = "hf://org/gated", {"config.json": b"{}", "model.bin": content("weights", 200_000)}
DATA = content("kept file", 5000)
PUBLIC, ALL = {"public image", "file"}, {"public image", "file", "private image", "model"}


@dataclass
class Upstreams:
    """A public and a private image, a public file and a gated model. Each user has a password and a token."""

    origin: Origin
    hub: Hub

    def __post_init__(self) -> None:
        self._public, self._private = Repository(self.origin, "public"), Repository(self.origin, "private")
        self._url = self.origin.at("/file", file(DATA, ETag='"1"'))
        self._model = self.hub.repository("org/gated")
        self._model.push(FILES)
        self.references = {"image": [self._public.image, self._private.image], "url": [self._url], "model": [MODEL]}

    def allow(self, *users: str) -> None:
        self._private.allow(set(map(basic, users)))
        self._model.tokens = frozenset(users)

    def fail(self) -> None:
        self._public.trouble = self._private.trouble = OUTAGE
        self.origin.at("/file", always(OUTAGE))
        self.hub.stop()

    def content_for(self, node: Node, user: str) -> set[str]:
        """What a user gets at a node. The requests run together, because a node retries each in an outage."""

        def gets_file(path: str) -> bool:
            reply = node.ask(f"/hf/org/gated/resolve/main/{path}", headers={"Authorization": f"Bearer {user}"})
            return reply.body == FILES[path]

        with ThreadPoolExecutor(16) as pool:
            parts = {
                "public image": pool.map(partial(self._public.gets, node), ALL_PARTS),
                "private image": pool.map(partial(self._private.gets, node, credential=basic(user)), ALL_PARTS),
                "file": pool.map(lambda url: node.ask(f"/blobs/{url}").body == DATA, [self._url]),
                "model": pool.map(gets_file, FILES),
            }
        found = {name: set(got) for name, got in parts.items()}
        return {name if all(got) else f"a part of the {name}" for name, got in found.items() if any(got)}


@pytest.fixture
def upstreams(origin: Origin) -> Iterator[Upstreams]:
    with running_hub() as hub:
        yield Upstreams(origin, hub)


@pytest.mark.parametrize("first", ["keeper", "worker"])
@pytest.mark.parametrize("is_mixed", [False, True], ids=["before-the-upgrade", "in-a-mixed-cluster"])
def test_access_to_kept_content_outlasts_the_upgrade(
    tmp_path: Path, upstreams: Upstreams, first: str, *, is_mixed: bool
) -> None:
    """Upstream answers the worker's clients before the `first` node has this tree, or after it."""
    hub_host, selector = upstreams.hub.url.removeprefix("http://"), {"node-selector": {"pool": "system"}}
    entries = [{kind: one, **selector} for kind, some in upstreams.references.items() for one in some]
    logins = {"reg.test": {"username": "node", "password": "right"}, hub_host: {"username": "any", "password": "node"}}
    options = [
        *write_list(tmp_path / "peerd.yaml", entries),
        *("--registry", f"reg.test={upstreams.origin.url}", "--hub", f"hf={upstreams.hub.url}", "--consent-ttl", "1s"),
        *STORAGE_OF_HUB,
        *QUICK,
    ]
    each = [["--node-label=pool=system", "--registry-auth", str(write_auths(tmp_path, logins))], [], []]
    names = ["keeper", "worker", "unused"]
    releases = [THIS_TREE if is_mixed and name == first else LAST_RELEASE for name in names]
    upstreams.allow("node", "valid", "revoked")
    with running_releases(tmp_path, releases, *options, each=each) as nodes:
        _, worker, unused = nodes

        def check(*asked: Node) -> None:
            wait(asked[0], *(one for some in upstreams.references.values() for one in some))
            for node in asked:
                wait_for(node, "valid", ALL)
                assert upstreams.content_for(node, "revoked") == upstreams.content_for(node, "stranger") == PUBLIC

        def wait_for(node: Node, user: str, expected: set[str]) -> None:
            gets = partial(upstreams.content_for, node, user)
            node.program.wait_until(gets, f"giving {expected} to {user}", holds=lambda got: got == expected)

        wait(worker, *(one for some in upstreams.references.values() for one in some))
        assert upstreams.content_for(worker, "valid") == upstreams.content_for(worker, "revoked") == ALL
        upstreams.allow("node", "valid")
        wait_for(worker, "revoked", PUBLIC)
        upstreams.fail()
        if not is_mixed:
            check(worker, unused)

        for name in sorted(names, key=lambda one: one != first)[1 if is_mixed else 0 :]:
            for node, user in product((worker, unused), ("revoked", "stranger")):
                assert not any("private" in one or "model" in one for one in upstreams.content_for(node, user))
            nodes[names.index(name)].upgrade()
            wait_until_joined(nodes)
        check(worker, unused)

        end_node(worker)  # It has handed to the keeper what it learned as the release.
        check(unused)
