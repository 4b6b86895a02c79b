"""Sphinx's settings for `make docs`. The source is the whole repository, so relative links work as they do there."""

# ruff: noqa: INP001  # Sphinx runs this file, which is in no package.

import re
from collections.abc import Iterator
from pathlib import Path

from sphinx.application import Sphinx

DOCS = Path(__file__).resolve().parent.parent
LISTED_PAGE = re.compile(r"^- \[(?P<title>[^]]+)\]\((?P<path>[^)]+)\.md\)", re.MULTILINE)

project = html_title = "peerd"
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "bench/README.md", "peerd_gossip/README.md", "tests/search/compare/README.md"]
exclude_patterns = [".*", "build"]

extensions = ["myst_parser"]
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # They would turn the two hyphens of an option into a dash.

html_theme = "furo"
html_static_path = ["style.css", "tables.js"]
html_css_files = ["style.css"]
html_js_files = ["tables.js"]
html_copy_source = False
html_show_copyright = False


def toctree(*lines: str) -> str:
    """A part of the sidebar, given its options and its pages."""
    return "\n".join(["", "```{toctree}", ":hidden:", *lines, "```", ""])


def navigation() -> Iterator[str]:
    """The manual's index, and then each of its headings with the pages that it lists."""
    yield toctree("All pages <docs/README>")
    for section in (DOCS / "README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        pages = (f"{page['title']} <docs/{page['path']}>" for page in LISTED_PAGE.finditer(text))
        yield toctree(f":caption: {heading}", *pages)


def add_navigation(_app: Sphinx, name: str, source: list[str]) -> None:
    """Append Sphinx's directives while it reads a page, so that the files stay plain Markdown."""
    if name == root_doc:
        source[0] += "".join(navigation())
    elif name == "docs/development/decisions/README":
        source[0] += toctree(":glob:", "0*")


def setup(app: Sphinx) -> None:
    """Sphinx calls this at its start."""
    app.connect("source-read", add_navigation)
