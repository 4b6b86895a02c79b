"""Links in the docs work, and the files, commands, options and make targets in them exist."""

import importlib.util
import pkgutil
import re
import shlex

import click
import pytest

from app.cli import main
from tests.docs import consoles
from tests.docs.markdown import ROOT, Page, pages

PAGES = {str(page.path.relative_to(ROOT)): page for page in pages()}
EVERY_PAGE = pytest.mark.parametrize("page", PAGES.values(), ids=PAGES.keys())
_PATH = re.compile(r"(?:app|peerd_gossip|tests|scripts|docs|openapi|requirements|bench)/[\w./-]+\.\w+")
_TEST = re.compile(r"(?P<file>tests/[\w/]+\.py)::(?:\w+::)?(?P<name>test_\w+)")
_OPTION = re.compile(r"--[a-z][a-z-]+")


@EVERY_PAGE
def test_links_work(page: Page) -> None:
    for link in page.links:
        if re.match(r"[a-z]+:", link):
            continue
        target, _, fragment = link.partition("#")
        path = (page.path.parent / target).resolve() if target else page.path
        assert path.exists(), f"{link} does not exist"
        if fragment:
            linked_page = Page(path, path.read_text(encoding="utf-8"))
            assert fragment in linked_page.anchors, f"{link}: {path.name} has no such heading"


@EVERY_PAGE
def test_files_exist(page: Page) -> None:
    missing = [name for name in page.code if _PATH.fullmatch(name) and not (ROOT / name).exists()]
    assert not missing


@EVERY_PAGE
def test_tests_exist(page: Page) -> None:
    named = [match for code in page.code if (match := _TEST.fullmatch(code))]
    assert not [
        match[0]
        for match in named
        if not re.search(rf"^ *(?:async )?def {match['name']}\(", (ROOT / match["file"]).read_text(), re.MULTILINE)
    ]


@EVERY_PAGE
def test_make_targets_exist(page: Page) -> None:
    targets = set(re.findall(r"^([a-z][a-z0-9-]*):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE))
    named = {
        match for text in (*page.code, page.text) for match in re.findall(r"(?:^|`|\$ )make ([a-z][a-z0-9-]*)", text)
    }
    assert named <= targets


@EVERY_PAGE
def test_modules_and_benchmarks_exist(page: Page) -> None:
    text = "\n".join([page.text, *page.code])
    modules = re.findall(r"python3? -m ([a-z_][a-z_.]*)", text)
    modules += [f"bench.{name}" for names in re.findall(r'BENCH="?([a-z_ ]+)', text) for name in names.split()]
    assert not [name for name in modules if importlib.util.find_spec(name) is None]


def commands_in(page: Page) -> list[list[str]]:
    """The arguments of each `peerd …` command on a page."""
    lines = []
    for block in (*page.blocks("sh"), *page.blocks("bash"), *page.blocks("console")):
        lines += [line.strip().removeprefix("$ ") for line in block.replace("\\\n", " ").splitlines()]
    lines += page.code
    found = []
    for line in lines:
        match = re.search(r"(?:^|\s)peerd ([a-z].*)", line)
        if match and not re.match(r"(?:on|of|and)\b", match[1]):
            found.append(shlex.split(match[1].replace("…", ""), comments=True))
    return found


@EVERY_PAGE
def test_commands_and_options_exist(page: Page) -> None:
    for words in commands_in(page):
        command: click.Command = main
        context = click.Context(main)
        for word in words:
            if not isinstance(command, click.Group) or word.startswith("-"):
                break
            named = command.get_command(context, word)
            assert named is not None, f"there is no peerd {' '.join(words)}"
            command, context = named, click.Context(named, parent=context)
        known = {option for parameter in command.get_params(context) for option in parameter.opts}
        known |= {option for parameter in command.params for option in parameter.secondary_opts}
        unknown = [word for word in words if _OPTION.fullmatch(word) and word not in known]
        assert not unknown, f"peerd {' '.join(words)}"


@EVERY_PAGE
def test_options_in_text_exist(page: Page) -> None:
    known = set()
    to_visit: list[click.Command] = [main]
    while to_visit:
        command = to_visit.pop()
        context = click.Context(command)
        for parameter in command.get_params(context):
            known |= {*parameter.opts, *parameter.secondary_opts}
        if isinstance(command, click.Group):
            to_visit += [
                found for name in command.list_commands(context) if (found := command.get_command(context, name))
            ]
    named = {text.split()[0].split("=")[0] for text in page.code if text.startswith("--")}
    others = {
        "--hypothesis-seed",
        "--index",
        "--late-threads",
        "--lines",
        "--profile",
        "--scale",
        "--tier",
        "--ulimit",
    }  # Options of pytest, benchmarks, docker-compose and Docker.
    removed = {"--trust-peer-tags", "--no-trust-peer-tags"} if page.path.name == "CHANGELOG.md" else set()
    # `--tls-*` stands for several options.
    assert not {name for name in named if name not in known | others | removed and not name.endswith("*")}


def test_a_test_runs_each_console_line() -> None:
    assert [line for line in consoles.lines() if not line.run_by] == []


def test_index_lists_every_page() -> None:
    listed = {link.partition("#")[0] for link in PAGES["docs/README.md"].links}
    paths = (path for folder in ("docs", "docs/spec", "docs/development") for path in ROOT.glob(f"{folder}/*.md"))
    present = {str(path.relative_to(ROOT / "docs")) for path in paths}
    assert present - listed == {"README.md"}


def test_steps_of_a_request_are_functions() -> None:
    steps = re.findall(r"^\d+\. `?([^`\n]+)", PAGES["docs/development/design.md"].prose, re.MULTILINE)
    assert 1 <= len(steps) <= 12
    assert all(callable(pkgutil.resolve_name(step)) for step in steps)


def test_all_decisions_are_listed() -> None:
    folder = ROOT / "docs" / "development" / "decisions"
    listed = PAGES["docs/development/decisions/README.md"].links
    assert sorted(path.name for path in folder.glob("[0-9]*.md")) == sorted(
        link for link in listed if link[0].isdigit()
    )
