"""The migration is killed at each of its writes. The next start must reach the result of an undisturbed run."""

import sys
from functools import partial
from pathlib import Path

import pytest

from app.cache.layout import Layout
from app.keep.keep_list.watch import read_goals
from app.migrations import migrate
from tests.keep.lists import write_list
from tests.migrations.stored import CACHES
from tests.support.commands import output_of
from tests.support.releases import LAST_RELEASE, ROOT
from tests.support.trees import files_in

pytestmark = pytest.mark.system


@pytest.mark.parametrize("version", ["0.1.0", "0.4.0", LAST_RELEASE.version])
def test_next_start_finishes_the_migration(tmp_path: Path, version: str) -> None:
    stored, keep_list, copies = CACHES[version], tmp_path / "peerd.yaml", tmp_path / "copies"
    write_list(keep_list, stored.scenario().keep_list)
    cache_dir = stored.unpack(tmp_path / "cache")
    before = files_in(cache_dir)

    output_of([sys.executable, "-m", "tests.migrations.killed", cache_dir, keep_list, copies], cwd=ROOT)

    *killed, undisturbed = sorted(copies.iterdir(), key=lambda copy: int(copy.name))
    expected = files_in(undisturbed)
    changed = {name for name in before.keys() | expected.keys() if before.get(name) != expected.get(name)}
    assert len(killed) >= len(changed) >= 3
    assert [name for name in changed if name.startswith("v2/contents")] == []
    for copy in killed:
        assert migrate(Layout(copy), partial(read_goals, keep_list)) == {}
        assert without_leftovers(files_in(copy)) == expected, f"killed after {copy.name} writes"


def without_leftovers(files: dict[str, bytes]) -> dict[str, bytes]:
    """Leave out the temporary files of `write_whole`, which nothing reads."""
    return {name: data for name, data in files.items() if not Path(name).match(f".*.json.{'?' * 12}")}
