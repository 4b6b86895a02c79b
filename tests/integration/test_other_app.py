"""The `peerd` command next to another project whose package is also called `app`."""

import os
import sys
from pathlib import Path

import pytest

from app import __version__
from tests.support.commands import completed


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        pytest.param(["--version"], __version__, id="command"),
        pytest.param(["demo", "--nodes", "2", "--image-size", "2MiB"], "All digests are correct", id="child processes"),
    ],
)
def test_other_app_on_pythonpath_and_in_working_folder(tmp_path: Path, arguments: list[str], expected: str) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "__init__.py").write_text("raise SystemExit('the other app was imported')")
    run = completed(
        [Path(sys.executable).with_name("peerd"), *arguments],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        timeout=120,
    )
    assert run.returncode == 0, run.stderr
    assert expected in run.stdout
