"""A node is upgraded, and keeps its cache and its metrics."""

import re
from pathlib import Path

import pytest

from tests.releases.nodes import running_releases
from tests.support.made import content
from tests.support.nodes import Node
from tests.support.origin import Origin, file
from tests.support.releases import LAST_RELEASE

pytestmark = pytest.mark.system

DATA = content("cached", (9 << 20) + 17)


def metric_names(node: Node) -> set[str]:
    names = re.findall(r"^# TYPE (peerd_\S+)", node.ask("/metrics/prometheus").body.decode(), re.MULTILINE)
    return {name.removesuffix("_created") for name in names}


def cache_a_file(node: Node) -> str:
    """Read a file from a server that is gone afterwards. Returns the target of the request."""
    with Origin.running() as origin:
        target = f"/blobs/{origin.at('/layer.bin', file(DATA, Last_Modified='Thu, 01 Jan 2026 00:00:00 GMT'))}"
        assert node.ask(target).body == DATA
    return target


def test_cached_file_and_names_of_metrics_outlast_the_upgrade(tmp_path: Path) -> None:
    with running_releases(tmp_path, [LAST_RELEASE], "--tag-ttl", "1s") as (node,):
        target = cache_a_file(node)
        released = metric_names(node)
        assert "peerd_served_bytes_total" in released

        node.upgrade()

        assert node.ask(target).body == DATA
        assert released - metric_names(node) == set()
