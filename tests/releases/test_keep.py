"""A node of a release and one of this tree keep content together. Each relies on the other's statements."""

from collections.abc import Sequence
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest

from app.content.reference import parse_reference
from app.keep.formats import ranked
from app.keep.goal import Goal
from tests.access.world import basic
from tests.keep.lists import QUICK, goals, wait, write_list
from tests.releases.nodes import THIS_TREE, running_releases, wait_until_joined
from tests.releases.upstream import ALL_PARTS, NOT_FOUND, Repository
from tests.support.nodes import Node
from tests.support.origin import Origin
from tests.support.releases import LAST_RELEASE
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

NAMES = ("node-1", "node-2")
LABELS = [[f"--node-label=name={name}"] for name in NAMES]


def only_on(name: str, repository: Repository) -> dict[str, object]:
    return {"image": repository.image, "node-selector": {"name": name}}


def name_placed_on(node: str) -> str:
    """A repository whose image the nodes place on this one of them."""
    names = (f"once-{number}" for number in range(100))
    goal_ids = {name: Goal(parse_reference(f"reg.test/{name}:1")).id for name in names}
    return next(name for name, goal_id in goal_ids.items() if ranked(goal_id, frozenset(NAMES))[0] == node)


def states(node: Node) -> dict[str, tuple[int, int]]:
    """How many nodes have each goal, and how many should."""
    return {name: (goal["ready_nodes"], goal["wanted_nodes"]) for name, goal in goals(node).items()}


def wait_until_kept(nodes: Sequence[Node], copies: dict[str, int], size: int) -> None:
    """Wait until all nodes know of these copies of images with one size, and there are no others."""
    ready = {name: (count, count) for name, count in copies.items()}
    for node in nodes:
        node.program.wait_until(partial(states, node), f"with the copies {ready}", holds=lambda seen: seen == ready)
        node.wait_for_metric("peerd_kept_missing_copies", 0)
    nodes[0].program.wait_until(
        lambda: sum(one.metric("peerd_kept_bytes") for one in nodes) == size * sum(copies.values()),
        "without spare copies",
    )


def test_copies_are_placed_counted_and_served_after_their_deletion(tmp_path: Path, origin: Origin) -> None:
    everywhere, twice, once, *selected = repositories = [
        Repository(origin, name) for name in ("everywhere", "twice", name_placed_on("node-2"), *NAMES)
    ]
    entries = [everywhere.image, {"image": twice.image, "copies": 2}, {"image": once.image, "copies": 1}]
    entries += map(only_on, NAMES, selected, strict=False)
    copies = {everywhere.image: 2, twice.image: 2} | {one.image: 1 for one in (once, *selected)}
    options = [*write_list(tmp_path / "peerd.yaml", entries), *QUICK, "--registry", f"reg.test={origin.url}"]
    with running_releases(tmp_path, [LAST_RELEASE, THIS_TREE], *options, each=LABELS) as nodes:

        def check_deleted() -> None:
            for node in nodes:
                node.program.wait_until(
                    lambda one=node: all(goal["only_in_cluster"] for goal in goals(one).values()), "noticing deletions"
                )
            wait_until_kept(nodes, copies, once.size)
            for node in nodes:
                for repository in repositories:
                    node.program.wait_until(partial(is_served, repository, node), f"serving {repository.image}")

        wait_until_kept(nodes, copies, once.size)
        for repository in repositories:
            repository.trouble = NOT_FOUND
        check_deleted()

        nodes[0].upgrade()

        wait_until_joined(nodes)
        check_deleted()


def is_served(repository: Repository, node: Node) -> bool:
    return repository.parts_for(node) == ALL_PARTS


def test_each_node_stands_in_where_the_other_fails(tmp_path: Path, origin: Origin) -> None:
    """Each node's password opens half of the images. Of each half, some are placed on the other node at first."""
    repositories = [Repository(origin, f"{name}/{number}", {basic(name)}) for name in NAMES for number in range(4)]
    entries = [{"image": one.image, "copies": 1} for one in repositories]
    options = [*write_list(tmp_path / "peerd.yaml", entries), *QUICK, "--registry", f"reg.test={origin.url}"]
    logins = []
    for name in NAMES:
        (folder := tmp_path / f"login-{name}").mkdir()
        logins.append(
            ["--registry-auth", str(write_auths(folder, {"reg.test": {"username": name, "password": "right"}}))]
        )
    with running_releases(tmp_path, [LAST_RELEASE, THIS_TREE], *options, each=logins) as nodes:
        wait(nodes[1], *(one.image for one in repositories))
        for node in nodes:
            node.program.wait_for_log("(kept): failed")


def test_each_node_notices_when_the_other_has_a_new_list(tmp_path: Path, origin: Origin) -> None:
    """A goal is not ready while one node has its new entry, and the other does not."""
    repositories = {name: Repository(origin, name) for name in NAMES}
    entries = {name: only_on(name, repository) for name, repository in repositories.items()}
    lists = {name: tmp_path / f"{name}.yaml" for name in NAMES}
    each = [[*write_list(lists[name], [*entries.values()]), *label] for name, label in zip(NAMES, LABELS, strict=True)]
    options = [*QUICK, "--registry", f"reg.test={origin.url}"]
    with running_releases(tmp_path, [LAST_RELEASE, THIS_TREE], *options, each=each) as nodes:
        for first, second in permutations(nodes):
            image = repositories[first.name].image
            wait(second, image)
            entries[first.name] |= {"node-selector": {"name": [first.name, "a future node"]}}

            write_list(lists[first.name], [*entries.values()])
            for node in nodes:
                node.program.wait_until(lambda one=node, name=image: states(one)[name] == (1, 2), "waiting for a node")

            write_list(lists[second.name], [*entries.values()])
            for node in nodes:
                node.program.wait_until(lambda one=node, name=image: states(one)[name] == (1, 1), "waiting no more")
