"""The migration is killed at each of its writes. The next start must reach the result of an undisturbed run."""

import sys
from functools import partial
from pathlib import Path

import pytest

from app.access.records.fact_files import FactFiles
from app.cache.layout import Layout
from app.keep.keep_list.watch import read_goals
from app.migrations import migrate
from app.migrations.unscoped_facts import UNKNOWN_SCOPE
from tests.cache.unopened import unopened_cache
from tests.keep.lists import write_list
from tests.migrations.stored import CACHES
from tests.support.commands import output_of
from tests.support.releases import ROOT
from tests.support.trees import files_in

pytestmark = pytest.mark.system

OLD_STORES = ("v2/consent/", "v2/refused/", "v2/access/")


@pytest.mark.parametrize("version", ["0.1.0", "0.4.0", "0.8.0"])
def test_next_start_finishes_the_migration(tmp_path: Path, version: str) -> None:
    stored, keep_list, copies = CACHES[version], tmp_path / "peerd.yaml", tmp_path / "copies"
    write_list(keep_list, stored.scenario().keep_list)
    cache_dir = stored.unpack(tmp_path / "cache")
    before = files_in(cache_dir)

    output_of([sys.executable, "-m", "tests.migrations.killed", cache_dir, keep_list, copies], cwd=ROOT)

    *killed, undisturbed = sorted(copies.iterdir(), key=lambda copy: int(copy.name))
    expected = result_in(undisturbed)
    changed = {name for name in before.keys() | expected.keys() if before.get(name) != expected.get(name)}
    # The old records are deleted by the folder.
    assert len(killed) >= len([name for name in changed if not name.startswith(OLD_STORES)]) >= 3
    assert [name for name in changed if name.startswith("v2/contents")] == []
    for copy in killed:
        assert migrate(Layout(copy), partial(read_goals, keep_list)) == {}
        assert result_in(copy) == expected, f"killed after {copy.name} writes"
        assert facts_in(copy) == facts_in(undisturbed), f"killed after {copy.name} writes"


def result_in(cache_dir: Path) -> dict[str, bytes]:
    """The files that a node finds after it has deleted the leftovers of interrupted changes, except for its facts."""
    Layout(cache_dir).prepare()
    files = files_in(cache_dir).items()
    return {
        name: data
        for name, data in files
        if not (name.startswith("v2/facts/") or Path(name).match(f".*.json.{'?' * 12}"))
    }


def facts_in(cache_dir: Path) -> set[tuple[object, ...]]:
    """A repeated step finds fewer records, so it may store a denial once more, without its scope."""
    return {
        (scope, fact.content, fact.slot, fact.date)
        for scope, fact in FactFiles(unopened_cache(cache_dir)).read()
        if fact.is_grant or scope != UNKNOWN_SCOPE.identity
    }
