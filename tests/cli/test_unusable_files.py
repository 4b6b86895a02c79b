"""If an option names an unusable file, the error is a single line without a traceback."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.forked import forked_peerd

pytestmark = pytest.mark.system


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [forked_peerd(), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_folder_below_a_file_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    result = run("certs", "init", "--out", str(tmp_path / "file" / "certs"))
    assert result.returncode == 1
    assert "Not a directory" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("option", ["--registry-auth", "--upstream-ca"])
def test_file_with_a_wrong_format_is_an_error(tmp_path: Path, option: str) -> None:
    (tmp_path / "file").write_text("neither JSON nor a certificate")
    listeners = ("--http-addr", "127.0.0.1:0", "--metrics-addr", "127.0.0.1:0")
    result = run("serve", *listeners, "--cache-dir", str(tmp_path / "cache"), option, str(tmp_path / "file"))
    assert result.returncode == 2
    assert "Traceback" not in result.stderr


def test_too_long_file_name_is_an_error(tmp_path: Path) -> None:
    result = run("certs", "init", "--out", str(tmp_path / ("a" * 300)))
    assert result.returncode == 1
    assert result.stderr.endswith("File name too long\n")
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_output_to_a_full_disk_is_an_error(unbuffered: str) -> None:
    with Path("/dev/full").open("w") as full:
        result = subprocess.run(
            [sys.executable, "-m", "app.cli", "hosts", "show"],
            stdout=full,
            stderr=subprocess.PIPE,
            env=os.environ | {"PYTHONUNBUFFERED": unbuffered},
            text=True,
            timeout=60,
            check=False,
        )
    assert result.returncode == 1
    assert result.stderr == "peerd hosts: No space left on device\n"


def test_unusable_cache_folder_error_names_the_option(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    result = run("serve", "--http-addr", "127.0.0.1:0", "--cache-dir", str(tmp_path / "file" / "cache"))
    assert result.returncode == 1
    assert "Not a directory; set --cache-dir" in result.stderr.splitlines()[-1]
