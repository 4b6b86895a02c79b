"""A node starts with the cache of each release. All tests that use the upstreams' fixed addresses are in this file."""

import shutil
from pathlib import Path

import pytest

from app.migrations import FORMAT
from tests.keep.lists import wait
from tests.migrations.scenario import assert_serves, served_by
from tests.migrations.stored import CACHES, StoredCache, running_node
from tests.support.commands import completed
from tests.support.disks import memory_disk
from tests.support.forked import forked_peerd
from tests.support.nodes import NO_CONTAINERD, Node
from tests.support.ports import free_port
from tests.support.releases import LAST_RELEASE
from tests.support.trees import files_in

pytestmark = pytest.mark.system

WITH_RECORDS = [stored for stored in CACHES.values() if stored.is_since("0.2.0")]
LAST = CACHES[LAST_RELEASE.version]


def assert_is_as_stored(node: Node, stored: StoredCache) -> None:
    """Assert that a node serves in an outage what the release itself did, except for the leaked file."""
    scenario = stored.scenario()
    if stored.keeps:
        wait(node, *scenario.keep_list)
        assert node.metric("peerd_kept_bytes") == stored.kept_bytes
    assert_serves(node, scenario, stored.served - scenario.leaked.keys() - scenario.strangers.keys())


@pytest.mark.parametrize("stored", WITH_RECORDS, ids=str)
def test_same_content_is_served_to_the_same_clients(tmp_path: Path, stored: StoredCache) -> None:
    with running_node(tmp_path, stored.unpack(tmp_path / "cache"), stored.scenario(), keeps=stored.keeps) as node:
        assert_is_as_stored(node, stored)
        assert not node.program.logged("migration")


@pytest.mark.parametrize("stored", [CACHES["0.1.0"], CACHES["0.1.1"]], ids=str)
def test_cache_without_records_is_served_after_one_request(tmp_path: Path, stored: StoredCache) -> None:
    scenario = stored.scenario()
    cached = {name: request for name, request in scenario.granted.items() if name in stored.served}
    with running_node(tmp_path, stored.unpack(tmp_path / "cache"), scenario, keeps=False) as node:
        assert served_by(node, scenario.requests) == set()

        with scenario.upstreams():
            node.program.wait_until(lambda: served_by(node, cached) == cached.keys(), "asking upstream")
        assert node.settled_metric("peerd_served_bytes_total", source="cache") > 1 << 20
        assert node.metric("peerd_served_bytes_total", source="upstream") == 0

        assert_serves(node, scenario, {*cached, "file with headers: headers"})


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", LAST.version])
def test_node_reads_its_kept_image_with_a_new_password(tmp_path: Path, version: str) -> None:
    stored = CACHES[version]
    with running_node(tmp_path, stored.unpack(tmp_path / "cache"), stored.scenario(), password="tuesday") as node:
        assert_is_as_stored(node, stored)


@pytest.mark.parametrize("version", ["0.4.0", LAST.version])
def test_node_starts_on_a_full_disk_and_the_next_start_finishes(tmp_path: Path, version: str) -> None:
    stored, mount_point = CACHES[version], tmp_path / "disk"
    mount_point.mkdir()
    with memory_disk(mount_point, 16 << 20) as disk:
        cache_dir, ballast = stored.unpack(disk / "cache"), disk / "ballast"
        with pytest.raises(OSError, match="No space left"):
            ballast.write_bytes(bytes(16 << 20))
        with running_node(tmp_path, cache_dir, stored.scenario()) as node:
            assert node.program.logged("its migration continues at the next start: [Errno 28]")
            assert_is_as_stored(node, stored)

        ballast.unlink()

        with running_node(tmp_path, cache_dir, stored.scenario()) as node:
            assert not node.program.logged("migration")
            assert_is_as_stored(node, stored)


def test_deleting_the_records_opens_nothing(tmp_path: Path) -> None:
    scenario, cache_dir = LAST.scenario(), LAST.unpack(tmp_path / "cache")
    shutil.rmtree(cache_dir / "v2/facts")
    (cache_dir / "v2/labels.json").unlink()
    with running_node(tmp_path, cache_dir, scenario) as node:
        assert served_by(node, scenario.strangers | scenario.revoked) == set()


@pytest.mark.parametrize("options", [(), ("--take-over",)], ids=["start", "takeover"])
def test_newer_format_is_refused_and_unchanged(tmp_path: Path, options: tuple[str, ...]) -> None:
    cache_dir = LAST.unpack(tmp_path / "cache")
    (cache_dir / f"format-{FORMAT + 7}").touch()
    before = files_in(cache_dir)

    address = f"127.0.0.1:{free_port()}"
    ran = completed(
        [forked_peerd(), "serve", "--http-addr", address, "--cache-dir", cache_dir, *NO_CONTAINERD, *options],
        timeout=120,
    )

    assert ran.returncode == 1
    assert f"the cache in {cache_dir} has format {FORMAT + 7}" in ran.stderr
    assert "run the newer version again" in ran.stderr
    assert files_in(cache_dir) == before
