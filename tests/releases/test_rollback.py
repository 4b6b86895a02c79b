"""A node is upgraded, rolled back to the last release, and upgraded again."""

import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import pytest

from app.cache.layout import Layout
from tests.keep.lists import QUICK, wait, write_list
from tests.migrations.scenario import LEAKED, Scenario, assert_serves, served_by
from tests.migrations.stored import running_node
from tests.releases.nodes import THIS_TREE, running_releases
from tests.releases.upstream import ALL_PARTS, NOT_FOUND, OUTAGE, Repository
from tests.support.disks import memory_disk
from tests.support.nodes import Node
from tests.support.origin import Origin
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
        for name in ("consent", "refused", "facts"):
            shutil.rmtree(tmp_path / "cache/v2" / name, ignore_errors=True)
        with run(keeps=False) as node:
            assert node.metric("peerd_cache_bytes") > 0
            assert served_by(node, scenario.strangers) == set()


def test_release_needs_no_download_of_what_this_tree_has_stored(tmp_path: Path) -> None:
    scenario = Scenario("127.0.126.2")
    release, this_tree = versions(tmp_path, scenario)
    authorized = scenario.granted | scenario.kept
    with scenario.upstreams(), this_tree() as node:
        wait(node, *scenario.keep_list)
        kept_bytes = node.metric("peerd_kept_bytes")
        assert served_by(node, authorized) == authorized.keys()
    entries = set(Layout(tmp_path / "cache").contents())

    with release() as node:
        node.wait_for_metric("peerd_kept_bytes", kept_bytes)
        assert served_by(node, scenario.strangers) == set()
        with scenario.upstreams():
            wait(node, *scenario.keep_list)
            node.program.wait_until(lambda: served_by(node, authorized) == authorized.keys(), "asking upstream")
        assert node.settled_metric("peerd_served_bytes_total", source="cache") > 1 << 20
        assert node.metric("peerd_served_bytes_total", source="upstream") == 0
    assert set(Layout(tmp_path / "cache").contents()) >= entries


def test_what_is_revoked_after_the_upgrade_stays_revoked_after_a_rollback(tmp_path: Path) -> None:
    """The release has stored the grants itself, also in the record of a kept copy."""
    scenario = Scenario("127.0.126.4")
    scenario.keep_list += [f"{scenario.url}/closed"]
    release, this_tree = versions(tmp_path, scenario)
    with scenario.upstreams():
        with release() as node:
            wait(node, *scenario.keep_list)
            assert served_by(node, scenario.revoked) == scenario.revoked.keys()
        with this_tree() as node:
            revoke(node, scenario)

    for run in (release, this_tree):
        with run() as node:
            assert served_by(node, scenario.revoked | scenario.strangers) == set()


def test_what_is_revoked_on_a_full_disk_stays_revoked_after_a_rollback(tmp_path: Path) -> None:
    """The migration cannot write the facts, so it must preserve the release's records."""
    scenario = Scenario("127.0.126.6")
    scenario.keep_list += [f"{scenario.url}/closed"]
    (tmp_path / "disk").mkdir()
    with memory_disk(tmp_path / "disk", 16 << 20) as disk:
        this_tree = partial(running_node, tmp_path, disk / "cache", scenario)
        release = partial(this_tree, program=LAST_RELEASE.program)
        with scenario.upstreams():
            with release() as node:
                wait(node, *scenario.keep_list)
                assert served_by(node, scenario.revoked) == scenario.revoked.keys()
            with pytest.raises(OSError, match="No space left"):
                (disk / "ballast").write_bytes(bytes(16 << 20))
            with this_tree() as node:
                assert node.program.logged("its migration continues at the next start: [Errno 28]")
                revoke(node, scenario)
        (disk / "ballast").unlink()

        for run in (release, this_tree):
            with run() as node:
                assert served_by(node, scenario.revoked | scenario.strangers) == set()


def test_denial_of_the_release_ends_the_grant_of_this_tree(tmp_path: Path) -> None:
    """The release sees only denials, so it stores nothing that says what they are about."""
    scenario = Scenario("127.0.126.5")
    release, this_tree = versions(tmp_path, scenario)
    with scenario.upstreams():
        with this_tree(keeps=False) as node:
            assert served_by(node, scenario.granted | scenario.revoked) == {*scenario.granted, *scenario.revoked}
        with release(keeps=False) as node:
            revoke(node, scenario)

    with this_tree(keeps=False) as node:
        assert_serves(node, scenario, set(scenario.granted))


def test_what_the_release_stores_after_a_rollback_is_migrated(tmp_path: Path) -> None:
    scenario = Scenario("127.0.126.3")
    release, this_tree = versions(tmp_path, scenario)
    with scenario.upstreams():
        with this_tree(keeps=False) as node:
            assert served_by(node, scenario.revoked) == scenario.revoked.keys()
        with release() as node:
            wait(node, *scenario.keep_list)
            kept_bytes = node.metric("peerd_kept_bytes")
            # One at a time. If an anonymous request is slow, the release does not learn that the content is public.
            assert all(request.is_served_by(node) for request in scenario.granted.values())
            revoke(node, scenario)

    with this_tree() as node:
        wait(node, *scenario.keep_list)
        assert node.metric("peerd_kept_bytes") == kept_bytes
        assert_serves(node, scenario, {*scenario.granted, *scenario.kept})


def test_closed_repository_and_deleted_tag_survive_a_rollback(tmp_path: Path, origin: Origin) -> None:
    """The release must open what only this tree writes: a kept copy that stays public, and a deleted tag."""
    kept, withdrawn = Repository(origin, "kept"), Repository(origin, "withdrawn")
    options = [*write_list(tmp_path / "peerd.yaml", [kept.image]), *QUICK, "--registry", f"reg.test={origin.url}"]
    with running_releases(tmp_path, [THIS_TREE], *options) as (node,):
        wait(node, kept.image)
        assert withdrawn.parts_for(node) == ALL_PARTS
        kept.allow(set())
        withdrawn.trouble = NOT_FOUND
        node.program.wait_until(lambda: not withdrawn.gets(node, "tag"), "passing the 404 on")
        assert kept.parts_for(node) == ALL_PARTS
        kept.trouble = withdrawn.trouble = OUTAGE

        for release in (LAST_RELEASE, THIS_TREE):
            node.upgrade(release)
            node.wait_for_metric("peerd_kept_bytes", kept.size)
            assert not withdrawn.gets(node, "tag")
        node.program.wait_until(lambda: kept.parts_for(node) == ALL_PARTS, "serving the kept image")


def revoke(node: Node, scenario: Scenario) -> None:
    scenario.revoke()
    node.program.wait_until(lambda: not served_by(node, scenario.revoked), "passing the denials on")
