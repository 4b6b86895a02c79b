"""Reads Markdown pages: fenced blocks, links, headings and inline code."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Self

ROOT = Path(__file__).resolve().parents[2]

_FENCE = re.compile(r"^(?P<indent> *)```(?P<language>[^\n`]*)\n(?P<text>.*?)^(?P=indent)```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\[[^\]]*\]\((?P<target>[^)\s]+)\)")
_HEADING = re.compile(r"^#+ +(?P<text>.+)$", re.MULTILINE)
_CODE = re.compile(r"`(?P<text>[^`\n]+)`")


@dataclass(frozen=True, slots=True)
class Page:
    """A Markdown page."""

    path: Path
    text: str

    @classmethod
    def named(cls, name: str) -> Self:
        """Read a page, given its path in the project."""
        return cls(ROOT / name, (ROOT / name).read_text(encoding="utf-8"))

    @property
    def prose(self) -> str:
        """The text without fenced blocks."""
        return _FENCE.sub("", self.text)

    def blocks(self, language: str) -> list[str]:
        """The fenced blocks of a language, in order."""
        return [match["text"] for match in _FENCE.finditer(self.text) if match["language"] == language]

    @property
    def links(self) -> list[str]:
        """The targets of its links."""
        return [match["target"] for match in _LINK.finditer(self.prose)]

    @property
    def anchors(self) -> set[str]:
        """URL fragments of its headings, as GitHub generates them: lower case, dashes for spaces, no punctuation."""
        return {
            re.sub(r"[^\w\- ]", "", match["text"].lower()).replace(" ", "-") for match in _HEADING.finditer(self.prose)
        }

    @property
    def code(self) -> list[str]:
        """Inline code: the text between backticks."""
        return [match["text"] for match in _CODE.finditer(self.prose)]


def pages() -> list[Page]:
    """All pages of the documentation."""
    patterns = ("*.md", "docs/**/*.md", "peerd_gossip/README.md", "tests/search/compare/README.md")
    paths = (path for pattern in patterns for path in ROOT.glob(pattern))
    return [Page.named(str(path.relative_to(ROOT))) for path in sorted(paths)]
