"""Mirror files for the option `--hosts` (end to end: tests/e2e)."""

import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import tomlkit

from app.containerd.config import ContainerdVersion
from app.containerd.mirrors.hosts_dir import Outcome
from app.containerd.mirrors.install import MirrorResult, install_mirrors, manage_mirrors, restore_mirrors
from app.doctor.mirroring import observe_mirrors
from tests.containerd.folders import MIRROR_URL, mirrored, settings_for, two_folders, write_files

ADMINISTRATORS = '# my own\nserver = "https://quay.example"\n'


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with mirror files for three registries. quay.io also has an original file."""
    write_files(tmp_path, {"quay.io/hosts.toml": ADMINISTRATORS})
    install_mirrors(settings_for(tmp_path, "docker.io", "quay.io", "example.local:5000"))
    return tmp_path


@pytest.mark.parametrize("name", ["docker.io", "quay.io"])
def test_files_have_header_with_registry_name(name: str, folder: Path) -> None:
    host = tomllib.loads((folder / name / "hosts.toml").read_text())["host"][MIRROR_URL]
    assert host["header"]["OCI-Namespace"] == name


def test_removed_registries_are_restored(folder: Path) -> None:
    assert manage_mirrors(settings_for(folder, "docker.io", "ghcr.io")) == [
        MirrorResult("docker.io", Outcome.UNCHANGED),
        MirrorResult("ghcr.io", Outcome.INSTALLED),
        MirrorResult("example.local_5000_", Outcome.RESTORED),
        MirrorResult("quay.io", Outcome.RESTORED),
    ]
    assert mirrored(folder) == {"docker.io", "ghcr.io"}
    assert (folder / "quay.io" / "hosts.toml").read_text() == ADMINISTRATORS
    assert not (folder / "example.local_5000_").exists()


@pytest.mark.parametrize("name", ["example.local:5000", "http://example.local:5000"])
def test_listed_registry_is_kept(name: str, folder: Path) -> None:
    manage_mirrors(settings_for(folder, name))
    assert mirrored(folder) == {"example.local_5000_"}


def test_default_replaces_single_registries(folder: Path) -> None:
    manage_mirrors(settings_for(folder, "_default"))
    assert mirrored(folder) == {"_default"}


def test_failed_restore_does_not_affect_others(folder: Path) -> None:
    (folder / "quay.io" / "hosts.toml").write_bytes(b"\xff")
    done = {one.name: one for one in manage_mirrors(settings_for(folder, "ghcr.io"))}
    assert f"{folder}, quay.io" in str(done["quay.io"].refusal)
    assert done["docker.io"].outcome is Outcome.RESTORED
    assert (folder / "quay.io" / "hosts.toml").read_bytes() == b"\xff"


def test_unreadable_file_without_peerd_is_ignored(folder: Path) -> None:
    write_files(folder, {"gcr.io/hosts.toml": b"\xff"})
    assert [one.name for one in manage_mirrors(settings_for(folder, "docker.io", "quay.io"))] == [
        *("docker.io", "quay.io", "example.local_5000_")
    ]
    assert {one.outcome for one in restore_mirrors(settings_for(folder))} == {Outcome.RESTORED}


def test_mirror_in_symlinked_folder_is_kept(tmp_path: Path) -> None:
    (tmp_path / "shared").mkdir()
    (tmp_path / "docker.io").symlink_to("shared")
    assert manage_mirrors(settings_for(tmp_path, "docker.io")) == [MirrorResult("docker.io", Outcome.INSTALLED)]
    assert mirrored(tmp_path) == {"docker.io", "shared"}


def test_byte_order_mark_is_reported_for_containerd_2(folder: Path) -> None:
    file = folder / "docker.io" / "hosts.toml"
    file.write_text(f"\ufeff{file.read_text()}")
    errors = [
        observe_mirrors(settings_for(folder, "docker.io"), running)[0].error
        for running in (ContainerdVersion(1, 7), ContainerdVersion(2, 0))
    ]
    assert errors == [None, f"{file}: it begins with a byte-order mark, so containerd 2 ignores it"]


def test_invalid_file_in_later_folder_is_reported(tmp_path: Path) -> None:
    options = two_folders(tmp_path, "ghcr.io")
    install_mirrors(options)
    write_files(tmp_path, {"second/ghcr.io/hosts.toml": '[[host]]\nurl = "https://cache.example"\n'})
    reason = 'its "host" is not a table'
    assert [reason in str(facts.error) for facts in observe_mirrors(options)] == [True]
    assert [reason in str(done.refusal) for done in install_mirrors(options)] == [True]


def test_unreadable_later_folder_does_not_affect_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options, iterdir = two_folders(tmp_path, "_default", "docker.io"), Path.iterdir

    def iterdir_or_error(folder: Path) -> Iterator[Path]:
        if folder == tmp_path / "second":
            raise PermissionError(13, "Permission denied")
        return iterdir(folder)

    monkeypatch.setattr(Path, "iterdir", iterdir_or_error)
    assert {done.outcome for done in manage_mirrors(options)} == {Outcome.INSTALLED}
    assert len(observe_mirrors(options)) == len(restore_mirrors(options)) == 2


def test_unchanged_files_are_not_parsed_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = two_folders(tmp_path, "ghcr.io", "docker.io")
    for name in ("ghcr.io", "docker.io"):
        text = f'[host."https://cache.example"]\nca = "{name}.crt"\n'
        write_files(tmp_path, {f"second/{name}/hosts.toml": text})
    install_mirrors(options)
    before, parse, parsed = observe_mirrors(options), tomlkit.parse, list[str]()
    monkeypatch.setattr(tomlkit, "parse", lambda text: parsed.append(text) or parse(text))
    assert observe_mirrors(options) == before
    assert parsed == []
