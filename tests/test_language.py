"""The check for phrases that are hard to read."""

import subprocess
import sys
from pathlib import Path

from tests.support.commands import completed

ROOT = Path(__file__).parent.parent


def check(*files: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, ROOT / "scripts" / "check_language.py", *files]
    return completed(command)


def test_phrases_are_found_in_all_kinds_of_text(tmp_path: Path) -> None:
    file = tmp_path / "module.py"
    file.write_text(
        '"""Waits for a file.\n\nWho takes longer is left."""\n'
        "WAIT = 1  # after so long it ends\n"
        'raise ValueError(f"{WAIT} can not be read")\n'
    )
    result = check(file)
    assert result.returncode == 1
    assert [line.split(": ")[:2] for line in result.stdout.splitlines()] == [
        [f"{file}:4", "'after so long'"],
        [f"{file}:3", "'Who'"],
        [f"{file}:5", "'can not'"],
    ]


def test_plain_text_questions_and_code_are_accepted(tmp_path: Path) -> None:
    file = tmp_path / "module.py"
    file.write_text('"""Who may read it? Slower clients are disconnected; see `door`."""\ndoor = {"door": 1}\n')
    result = check(file)
    assert (result.returncode, result.stdout) == (0, "")


def test_names_are_found_in_each_spelling_but_only_as_whole_words(tmp_path: Path) -> None:
    file = tmp_path / "module.py"
    file.write_text("class OldLessee: ...\nLESSEE_MAX = 1\nself._lessee = 2\nblessee = 'lessee'\n")
    found = [line.split(": ")[1] for line in check(file).stdout.splitlines()]
    assert found == ["'OldLessee'", "'LESSEE_MAX'", "'_lessee'"]


def test_comments_in_toml_are_read(tmp_path: Path) -> None:
    file = tmp_path / "pyproject.toml"
    file.write_text("[tool.a-b]\nstrict = true  # it can not be off\n")
    assert check(file).stdout == f"{file}:2: 'can not': cannot\n"
