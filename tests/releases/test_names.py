"""Each name of a release still exists. test_cache.py compares the metrics, which need a node."""

import json
import os
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.support.commands import output_of
from tests.support.releases import RELEASES, ROOT, Release

pytestmark = [pytest.mark.system, pytest.mark.parametrize("release", RELEASES.values(), ids=str)]

EXAMPLES = {
    "commands and options": "peerd certs issue --name",
    "routes and parameters": "get /readyz",
    "Helm values": "peerd.image.ref",
    "peerd_gossip": "Gossip",
}


@cache
def names_in(tree: Path) -> dict[str, list[str]]:
    command = [sys.executable, "-P", Path(__file__).with_name("print_names.py")]
    found = json.loads(output_of(command, env={**os.environ, "PYTHONPATH": str(tree)}))
    assert found["tree"] == str(tree)
    return found["names"]


def test_commit_has_the_listed_version(release: Release) -> None:
    reported = "0.1.0" if release.version == "0.1.1" else release.version
    assert reported in output_of([release.program, "--version"]).split()


def test_no_name_is_gone(release: Release) -> None:
    released, current = names_in(release.tree), names_in(ROOT)
    assert all(example in released[kind] for kind, example in EXAMPLES.items())
    assert [f"{kind}: {name}" for kind, names in released.items() for name in names if name not in current[kind]] == []
