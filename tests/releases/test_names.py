"""Each name of a release still exists. test_cache.py compares the metrics, which need a node."""

import json
import os
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.support.commands import output_of
from tests.support.releases import LAST_RELEASE, ROOT

pytestmark = pytest.mark.system

EXAMPLES = {
    "commands and options": "peerd certs issue --name",
    "routes and parameters": "get /readyz",
    "Helm values": "peerd.image.ref",
    "peerd_gossip": "Gossip",
}

REMOVED = {
    "commands and options: peerd serve --trust-peer-tags",
    "commands and options: peerd serve --no-trust-peer-tags",
    "Helm values: peerd.upstream.trustPeerTags",
}
"""The names that were removed on purpose since the last release. Each has an upgrade step in the changelog."""


@cache
def names_in(tree: Path) -> dict[str, list[str]]:
    command = [sys.executable, "-P", Path(__file__).with_name("print_names.py")]
    found = json.loads(output_of(command, env={**os.environ, "PYTHONPATH": str(tree)}))
    assert found["tree"] == str(tree)
    return found["names"]


def test_commit_has_the_listed_version() -> None:
    assert LAST_RELEASE.version in output_of([LAST_RELEASE.program, "--version"]).split()


def test_no_name_is_gone() -> None:
    released, current = names_in(LAST_RELEASE.tree), names_in(ROOT)
    assert all(example in released[kind] for kind, example in EXAMPLES.items())
    gone = {f"{kind}: {name}" for kind, names in released.items() for name in names if name not in current[kind]}
    assert gone == REMOVED
    newest_section = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    assert [name for name in gone if f"`{name.split()[-1]}" not in newest_section] == []
