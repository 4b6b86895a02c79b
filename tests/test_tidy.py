"""Rules of this project that ruff and mypy do not check."""

import ast
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from app import __version__
from app.settings import Settings
from tests.support.commands import completed
from tests.support.releases import RELEASES

ROOT = Path(__file__).parent.parent
GENERATED = ("app/api/", "/_pb/")
OPTIONS = {name.replace("_", "-") for name in Settings.model_fields}


def sources() -> Iterator[Path]:
    """All modules that are not generated."""
    for folder in ("app", "peerd_gossip", "scripts"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            if not any(part in f"{path.relative_to(ROOT)}" for part in GENERATED):
                yield path


MODULES = {str(path.relative_to(ROOT)): path for path in sources()}


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return completed(words, cwd=ROOT)


def users_of(*names: str) -> set[str]:
    """`module:line` of each use of an attribute or an import of these names."""
    return {
        f"{module}:{node.lineno}"
        for module, path in MODULES.items()
        for node in ast.walk(ast.parse(path.read_text()))
        if (isinstance(node, ast.Attribute) and node.attr in names)
        or (isinstance(node, ast.ImportFrom) and any(alias.name in names for alias in node.names))
    }


def options_in(page: str) -> set[str]:
    """The options that have a row in this text of docs/configuration.md."""
    return set(re.findall(r"^\| `--([a-z-]+)[ `]", page, re.MULTILINE)) - {"config"}


def test_options_come_from_settings_alone() -> None:
    """Only the command line, the demo and scripts read environment variables. All other code gets its settings."""
    readers = users_of("environ", "getenv")
    assert readers, "the search finds nothing"
    passes_it_on = ("app/demo/", "app/upstream/auth/programs.py", "peerd_gossip/membership/serf_agent.py")
    assert {one for one in readers if not one.startswith(("app/cli/", "scripts/", *passes_it_on))} == set()


def test_tests_import_neither_test_files_nor_benchmarks() -> None:
    """Shared code has its own module. `bench` imports `tests`, so its tests are in bench/tests."""
    forbidden = re.compile(r"^ *(from|import) (bench\b|tests\b.*\btest_)", re.MULTILINE)
    assert [path for path in (ROOT / "tests").rglob("*.py") if forbidden.search(path.read_text())] == []


def test_earlier_versions_are_in_the_list_of_releases() -> None:
    """The current version may be missing, because its commit cannot name itself."""
    sections = re.findall(r"^## (\d\S*)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert set(sections) | {__version__} == RELEASES.keys() | {__version__}


def test_only_the_tests_of_upgrades_install_a_release() -> None:
    """The other tests must pass without git's history, and stay quick. They have the releases' stored caches."""
    installs = re.compile(r"RELEASE\S*\.(tree|program)\b")
    tests = (path for path in (ROOT / "tests").rglob("test_*.py") if installs.search(path.read_text()))
    assert {path.parent.name for path in tests} - {"e2e"} == {"releases"}


def test_every_option_is_documented() -> None:
    assert options_in((ROOT / "docs" / "configuration.md").read_text()) == OPTIONS


def test_stale_messages_are_noticed(tmp_path: Path) -> None:
    """Tests `--check` on a copy of the generated files."""
    for path in (
        "scripts/generate_grpc.py",
        *(str(p.relative_to(ROOT)) for p in ROOT.glob("*/**/_pb/*") if p.is_file()),
    ):
        if "__pycache__" not in path and ".venv" not in path:
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_bytes((ROOT / path).read_bytes())
    check = (sys.executable, str(tmp_path / "scripts" / "generate_grpc.py"))
    (tmp_path / "peerd_gossip" / "_pb" / "old_pb2.py").write_text("")
    with (tmp_path / "peerd_gossip" / "_pb" / "gossip_pb2.py").open("a") as file:
        file.write("# changed by hand\n")
    stale = run(*check, "--check")
    assert stale.returncode == 1
    assert "gossip_pb2.py" in stale.stderr
    assert "old_pb2.py" in stale.stderr
    assert run(*check).returncode == 0
    assert run(*check, "--check").returncode == 0


class TestLockFiles:
    @pytest.mark.parametrize("name", ["build", "run", "dev", "helm", "docs"])
    def test_pin_and_hash_everything_and_name_no_index(self, name: str) -> None:
        text = (ROOT / "requirements" / f"{name}.txt").read_text()
        assert "://" not in text
        entries = re.split(r"\n(?=\S)", re.sub(r"^\s*#.*\n", "", text, flags=re.MULTILINE).strip())
        assert entries
        for entry in entries:
            assert re.match(r"[a-z0-9._\[\]-]+==\S+( ;.*)? \\\n", entry), entry[:80]
            assert "--hash=sha256:" in entry

    def test_contain_all_dependencies_of_pyproject(self) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        for name, needs in (("run", project["dependencies"]), ("dev", project["optional-dependencies"]["dev"])):
            locked = set(
                re.findall(r"^([a-z0-9._-]+)==", (ROOT / "requirements" / f"{name}.txt").read_text(), re.MULTILINE)
            )
            needed = {re.split(r"[<>=\[;]", need)[0].strip().lower() for need in needs}
            assert needed - locked == set()

    def test_agree_with_each_other(self) -> None:
        pins: dict[str, set[str]] = {}
        for name in ("build", "run", "dev"):
            text = (ROOT / "requirements" / f"{name}.txt").read_text()
            for package, version in re.findall(r"^([a-z0-9._-]+)==(\S+)", text, re.MULTILINE):
                pins.setdefault(package, set()).add(version)
        assert {package: versions for package, versions in pins.items() if len(versions) > 1} == {}
