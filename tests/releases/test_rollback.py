"""A node is upgraded, rolled back to the last release, and upgraded again."""

import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import pytest

from app.cache.layout import Layout
from tests.keep.lists import wait
from tests.migrations.scenario import LEAKED, Scenario, assert_serves, served_by
from tests.migrations.stored import running_node
from tests.support.nodes import Node
from tests.support.releases import LAST_RELEASE

pytestmark = pytest.mark.system

Run = Callable[..., AbstractContextManager[Node]]


def versions(folder: Path, scenario: Scenario) -> tuple[Run, Run]:
    """Functions that run the last release, and this tree, with one cache."""
    this_tree = partial(running_node, folder, folder / "cache", scenario)
    return partial(this_tree, program=LAST_RELEASE.program), this_tree


def test_deleted_records_open_nothing_after_a_rollback(tmp_path: Path) -> None:
    scenario = Scenario("127.0.126.1")
    release, this_tree = versions(tmp_path, scenario)
    with scenario.upstreams(), this_tree(keeps=False) as node:
        assert served_by(node, scenario.leaked) == {LEAKED}

    for run in (release, this_tree, release):
        for name in ("consent", "refused"):
            shutil.rmtree(tmp_path / "cache/v2" / name, ignore_errors=True)
        with run(keeps=False) as node:
            assert node.metric("peerd_cache_bytes") > 0
            assert served_by(node, scenario.strangers) == set()


def test_release_serves_all_that_this_tree_has_stored(tmp_path: Path) -> None:
    scenario = Scenario("127.0.126.2")
    release, this_tree = versions(tmp_path, scenario)
    authorized = scenario.granted | scenario.kept
    with scenario.upstreams(), this_tree() as node:
        wait(node, *scenario.keep_list)
        kept_bytes = node.metric("peerd_kept_bytes")
        assert served_by(node, authorized | scenario.revoked) == {*authorized, *scenario.revoked}
        revoke(node, scenario)
    entries = set(Layout(tmp_path / "cache").contents())

    with release() as node:
        wait(node, *scenario.keep_list)
        assert node.metric("peerd_kept_bytes") == kept_bytes
        assert_serves(node, scenario, set(authorized))
    assert set(Layout(tmp_path / "cache").contents()) == entries


def test_what_the_release_stores_after_a_rollback_is_migrated(tmp_path: Path) -> None:
    scenario = Scenario("127.0.126.3")
    release, this_tree = versions(tmp_path, scenario)
    with scenario.upstreams():
        with this_tree(keeps=False) as node:
            assert served_by(node, scenario.revoked) == scenario.revoked.keys()
        with release() as node:
            wait(node, *scenario.keep_list)
            kept_bytes = node.metric("peerd_kept_bytes")
            assert served_by(node, scenario.granted) == scenario.granted.keys()
            revoke(node, scenario)

    with this_tree() as node:
        wait(node, *scenario.keep_list)
        assert node.metric("peerd_kept_bytes") == kept_bytes
        assert_serves(node, scenario, {*scenario.granted, *scenario.kept})


def revoke(node: Node, scenario: Scenario) -> None:
    scenario.revoke()
    node.program.wait_until(lambda: not served_by(node, scenario.revoked), "passing the denials on")
