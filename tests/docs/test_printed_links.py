"""The pages and headings that the product, its alerts and its chart name exist, also for released versions."""

import re
from pathlib import Path

import pytest

from tests.docs.markdown import ROOT, Page
from tests.support.releases import RELEASES, Release

FOLDERS = ("app", "deploy", "openapi", "peerd_gossip", "scripts")
PAGES_OF_CONTAINERD = {"docs/garbage-collection.md", "docs/hosts.md"}
LINK = re.compile(r"docs/[a-z0-9/-]+\.md(?:#[a-z0-9-]+)?")


def broken_links(tree: Path) -> list[str]:
    """The links in a tree's sources that lead nowhere in today's manual."""
    paths = (path for folder in FOLDERS for path in (tree / folder).rglob("*") if "__pycache__" not in path.parts)
    links = {link for path in paths if path.is_file() for link in LINK.findall(path.read_text(errors="replace"))}
    assert "docs/operations.md#peerdabsent" in links
    return sorted(link for link in links - PAGES_OF_CONTAINERD if not exists(link))


def exists(link: str) -> bool:
    name, _, fragment = link.partition("#")
    return (ROOT / name).is_file() and fragment in {"", *Page.named(name).anchors}


def test_printed_links_work() -> None:
    assert broken_links(ROOT) == []


@pytest.mark.system
@pytest.mark.parametrize("release", RELEASES.values(), ids=str)
def test_links_that_a_release_prints_still_work(release: Release) -> None:
    assert broken_links(release.tree) == []
