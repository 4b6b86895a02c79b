"""The commands in `console` blocks of the docs, and the test that runs each of them.

Tests get the commands from here, so that they run exactly what readers see.
"""

import re
from dataclasses import dataclass

from tests.docs.markdown import ROOT, Page, pages

# Patterns of page and command, and the test that runs these commands.
_RUN_BY = {
    r"(CONTRIBUTING|docs/development/build)\.md (\S+=\S+ )*(make (venv|lint|test|soak)|\.venv/bin/pytest)\b.*": "tests/docs/test_consoles.py",
    r"CONTRIBUTING\.md \.venv/bin/python -m bench\.gossip_simulation .*": "tests/docs/test_consoles.py",
    r"README\.md make .*": "tests/docs/test_consoles.py",
    r"docs/try-locally\.md peerd .*": "tests/docs/test_consoles.py",
    r"docs/alerts\.md (peerd|promtool) .*": "tests/docs/test_consoles.py",
    r"docs/upgrading\.md peerd hosts restore": "tests/docs/test_consoles.py",
    r"docs/try-locally\.md (docker-compose|skopeo) .*": "tests/compose/test_compose.py",
    r"(README|docs/(development/build|install))\.md docker(-compose)? .*": "tests/compose/test_compose.py",
    r"(README|docs/[a-z/-]+)\.md (\S+=\S+; +)?(helm|kubectl) .*": "tests/e2e",
    r"docs/gitops\.md peerd certs init --out ca": "tests/e2e",
}


@dataclass(frozen=True, slots=True)
class Line:
    """A command without its prompt, and the path of its page in the project."""

    page: str
    text: str

    @property
    def run_by(self) -> list[str]:
        """The test files that run it."""
        return sorted({test for pattern, test in _RUN_BY.items() if re.fullmatch(pattern, f"{self.page} {self.text}")})


def lines() -> list[Line]:
    """All commands, in order."""
    return [Line(str(page.path.relative_to(ROOT)), text) for page in pages() for text in _commands(page)]


def lines_for(test: str) -> list[Line]:
    """The commands that a test file runs, such as `tests/compose/test_compose.py`."""
    found = [line for line in lines() if test in line.run_by]
    assert found, f"{test} runs no command of the docs"
    return found


def _commands(page: Page) -> list[str]:
    blocks = "".join(page.blocks("console")).replace("\\\n", " ")
    return [line.removeprefix("$ ") for line in blocks.splitlines() if line]
