"""Only the migrations, the tests of upgrades and the changelog name a release of peerd.

Everything else describes today's product. The current version stands only where it labels that product, as in an
image's tag, so the next release leaves no remark about it behind.
"""

import re
from collections.abc import Collection
from pathlib import Path

import pytest

from app import __version__
from tests.support.commands import output_of
from tests.support.needs import installed, unavailable

ROOT = Path(__file__).parent.parent
ABOUT_RELEASES = (
    "CHANGELOG.md",
    "app/migrations/",
    "tests/e2e/test_upgrade.py",
    "tests/migrations/",
    "tests/releases/",
    "tests/support/releases.py",
)
THIRD_PARTY = ("app/web/api_docs/swagger-ui/", "requirements/")

NUMBER = re.compile(r"\d+([._](\d+|x\b))+")
"""A whole row of numbers, so that a part of an IP address is no version."""

OWN_LABEL = re.compile(r"""(peerd[:-]|(version|version__|tag|targetRevision)\\?"?(: | = |=)\\?"?)$""", re.IGNORECASE)
"""What stands before the current version where it labels the product."""

OTHER_PACKAGE = re.compile(r"((?<!peerd)([=<>~]=|@)|\b(olah|serf|spegel) )v?$", re.IGNORECASE)
"""What stands before the version of something else: a requirement, a Go module, or a program that the manual names."""

# Two numbers with a dot may be a decimal. They are a version only with these words around them, and without a unit.
BEFORE_VERSION = re.compile(
    r"\b(peerd|versions?|releases?|(cache|chart|node)s? of|before|since|until|after|up to)[\s#]+v?$", re.IGNORECASE
)
AFTER_VERSION = re.compile(r"('s| (and|or) (older|newer|earlier|later))\b")
UNIT = re.compile(r"\s?(%|to \d|(m?s|seconds?|cores?|times|[kmg]i?b(it)?)\b)", re.IGNORECASE)


def lines_that_name(versions: Collection[str], current: str, text: str) -> list[int]:
    """The numbers of the lines that name one of peerd's versions, except as the label of the `current` one."""
    minors = {".".join(version.split(".")[:2]) for version in versions}
    with_dots = {version.partition("-")[0] for version in versions} | {f"{minor}.x" for minor in minors}
    unmistakable = with_dots | {one.replace(".", "_") for one in with_dots | minors}

    def is_release(match: re.Match[str]) -> bool:
        before, after = text[max(0, match.start() - 40) : match.start()], text[match.end() : match.end() + 40]
        if match[0] in minors:
            return bool(BEFORE_VERSION.search(before) or AFTER_VERSION.match(after)) and not UNIT.match(after)
        if match[0] not in unmistakable or OTHER_PACKAGE.search(before):
            return False
        return not (text.startswith(current, match.start()) and OWN_LABEL.search(before))

    return sorted({text.count("\n", 0, match.start()) + 1 for match in NUMBER.finditer(text) if is_release(match)})


def tracked_texts() -> dict[str, str]:
    """The text files that git tracks, by path."""
    if not (ROOT / ".git").exists():
        unavailable("The list of files comes from git, and this folder is no clone: use `git clone`")
    names = output_of([installed("git", "git"), "-C", ROOT, "ls-files", "-z"]).split("\0")
    contents = {name: (ROOT / name).read_bytes() for name in names if (ROOT / name).is_file()}
    return {name: data.decode(errors="replace") for name, data in contents.items() if b"\0" not in data}


@pytest.mark.smoke
def test_no_file_names_a_release() -> None:
    texts = tracked_texts()
    versions = {__version__, *re.findall(r"^## (\d\S*)$", texts["CHANGELOG.md"], re.MULTILINE)}
    assert lines_that_name(versions - {__version__}, __version__, texts["CHANGELOG.md"]), "the search finds nothing"
    places = [
        f"{name}:{number}"
        for name, text in texts.items()
        if not name.startswith(ABOUT_RELEASES + THIRD_PARTY)
        for number in lines_that_name(versions, __version__, text)
    ]
    assert not places, "\n".join(places)


EARLIER, CURRENT = "70.4.0", "70.5.0"
"""Invented versions for the examples, because this file must name no real one."""


@pytest.mark.parametrize(
    "line",
    [
        "# Nodes up to 70.4.0 do not send this.",
        "It was so in 70.4.0.",
        "git checkout v70.4.0",
        "pip install peerd==70.4.0",
        "image: registry.example/peerd:70.4.0",
        "A cache of 70.4.x",
        "peerd 70.4 wrote such files.",
        "It was empty before 70.4.",
        "70.4 and older lack it",
        "70.4's sockets",
        "def is_before_70_4(self):",
        "of_70_4_0 = {}",
        "# 70.5.0 deletes such an entry.",
        "peerd 70.5 ignores it.",
    ],
)
def test_release_is_found(line: str) -> None:
    assert lines_that_name([EARLIER, CURRENT], CURRENT, f"first line\n{line}\n") == [2]


@pytest.mark.parametrize(
    "line",
    [
        "10.70.4.0/24 and 70.4.0.1",
        "170.4.0 and 70.4.01 and 70.4.2",
        "click==70.4.0",
        "example.com/tool@v70.4.0",
        "Spegel v70.4.0",
        "a ratio of 70.4, after 70.4 s, up to 70.4 % or up to 70.45",
        "170_400 + 1_70_4",
        '__version__ = "70.5.0"',
        "appVersion: 70.5.0",
        "docker push registry.example/peerd:70.5.0",
    ],
)
def test_other_numbers_are_not_found(line: str) -> None:
    assert lines_that_name([EARLIER, CURRENT], CURRENT, line) == []
