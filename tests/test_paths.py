"""A file that cannot be examined is not taken for a missing one."""

import errno
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from app.paths import exists, is_dir, is_file

ROOT = Path(__file__).parents[1]


def test_kinds_of_paths(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")
    paths = {name: tmp_path / name for name in (".", "file", "link", "loop", "missing", "file/below", "nul\0")}
    assert [name for name, path in paths.items() if exists(path)] == [".", "file", "link"]
    assert [name for name, path in paths.items() if is_file(path)] == ["file", "link"]
    assert [name for name, path in paths.items() if is_dir(path)] == ["."]


@pytest.mark.parametrize("test", [exists, is_file, is_dir])
def test_other_error_is_raised(tmp_path: Path, test: Callable[[Path], bool]) -> None:
    with pytest.raises(OSError) as raised:
        test(tmp_path / ("long" * 100))
    assert raised.value.errno == errno.ENAMETOOLONG


def test_no_module_uses_the_methods_that_hide_errors() -> None:
    hiding = re.compile(r"\.(exists|is_file|is_dir)\(\)|\bPath\.(exists|is_file|is_dir)\b")
    assert [path for path in ROOT.glob("app/**/*.py") if hiding.search(path.read_text())] == []
