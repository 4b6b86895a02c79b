"""The pages and headings that the product, its alerts and its chart name exist."""

import re

from tests.docs.markdown import ROOT, Page

FOLDERS = ("app", "deploy", "openapi", "peerd_gossip", "scripts")
PAGES_OF_CONTAINERD = {"docs/garbage-collection.md", "docs/hosts.md"}
LINK = re.compile(r"docs/[a-z0-9/-]+\.md(?:#[a-z0-9-]+)?")


def printed_links() -> set[str]:
    """The links to the manual in the sources."""
    paths = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if "__pycache__" not in path.parts)
    links = {link for path in paths if path.is_file() for link in LINK.findall(path.read_text(errors="replace"))}
    assert "docs/alerts.md#peerdabsent" in links
    return links - PAGES_OF_CONTAINERD


def exists(link: str) -> bool:
    name, _, fragment = link.partition("#")
    return (ROOT / name).is_file() and fragment in {"", *Page.named(name).anchors}


def test_printed_links_work() -> None:
    assert [link for link in printed_links() if not exists(link)] == []
