"""The pages and headings that the product, its alerts and its chart name exist, also for released versions."""

import subprocess

import pytest

from tests.docs.markdown import ROOT, Page
from tests.support.commands import completed
from tests.support.needs import installed

pytestmark = pytest.mark.system

REVISIONS = {"working tree": (), "0.3.0": ("13c56dbf",)}
FOLDERS = ("app", "deploy", "openapi", "peerd_gossip", "scripts")
PAGES_OF_CONTAINERD = {"docs/garbage-collection.md", "docs/hosts.md"}


def git(*arguments: str) -> subprocess.CompletedProcess[str]:
    return completed([installed("git", "git"), *arguments], cwd=ROOT)


@pytest.mark.parametrize("revision", REVISIONS.values(), ids=REVISIONS)
def test_printed_links_work(revision: tuple[str, ...]) -> None:
    if git("log", "-1", *revision, "--").returncode != 0:
        pytest.skip("This clone lacks that commit: git fetch --unshallow")
    found = git("grep", "-ohIE", r"docs/[a-z0-9/-]+\.md(#[a-z0-9-]+)?", *revision, "--", *FOLDERS)
    links = set(found.stdout.split()) - PAGES_OF_CONTAINERD
    assert "docs/operations.md#peerdabsent" in links, found.stderr
    for link in links:
        name, _, fragment = link.partition("#")
        assert fragment in {"", *Page.named(name).anchors}, link
