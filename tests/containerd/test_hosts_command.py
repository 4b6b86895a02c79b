"""The command `peerd hosts`."""

import os
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from app.cli import main
from app.containerd.mirrors import install
from app.containerd.mirrors.watcher import MirrorWatcher
from tests.containerd.folders import settings_for, snapshot, two_folders, write_files
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.needs import need_root
from tests.support.program import UNPRIVILEGED


def peerd(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["hosts", *map(str, arguments)], env={"PEERD_CONFIG": ""})


def test_install_show_restore(tmp_path: Path) -> None:
    installed = peerd(
        "install", "--hosts", "docker.io ghcr.io", "--hosts-dir", tmp_path, "--http-addr", "127.0.0.1:30000"
    )
    assert (installed.exit_code, installed.output) == (
        0,
        f"docker.io: installed ({tmp_path})\nghcr.io: installed ({tmp_path})\n",
    )
    listed = peerd("show", "--hosts-dir", tmp_path)
    assert listed.exit_code == 0
    assert f"{tmp_path}/docker.io/hosts.toml: peerd is the first host\n" in listed.output
    assert 'server = "https://registry-1.docker.io"\n\n[host."https://127.30.0.1:61000"]\n' in listed.output
    second_install = peerd("install", "--hosts", "docker.io", "--hosts-dir", tmp_path, "--http-addr", "127.0.0.1:30000")
    assert second_install.output == f"docker.io: unchanged ({tmp_path})\n"
    first_restore = peerd("restore", "--hosts", "docker.io", "--hosts-dir", tmp_path)
    assert first_restore.output == f"docker.io: restored ({tmp_path})\n"
    second_restore = peerd("restore", "--hosts-dir", tmp_path)
    assert second_restore.output == f"ghcr.io: restored ({tmp_path})\n"
    assert list(tmp_path.iterdir()) == []
    assert peerd("restore", "--hosts-dir", tmp_path).output == f"{tmp_path}: no hosts.toml was changed by peerd\n"
    assert peerd("show", "--hosts-dir", tmp_path).output == f"{tmp_path}: no hosts.toml files\n"


def test_running_node_keeps_its_entries_until_the_takeover(tmp_path: Path) -> None:
    """Nothing listens at the new address yet, and pulls that bypass peerd fail in an air-gapped cluster."""
    peerd("install", "--hosts", "docker.io", "--hosts-dir", tmp_path, "--http-addr", "127.0.0.1:30000")
    before = (tmp_path / "docker.io/hosts.toml").read_text()
    installed = peerd("install", "--hosts", "docker.io ghcr.io", "--hosts-dir", tmp_path, "--take-over")
    assert (installed.exit_code, installed.output) == (0, f"ghcr.io: installed ({tmp_path})\n")
    assert (tmp_path / "docker.io/hosts.toml").read_text() == before


def test_first_folder_of_config_path_is_used(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(
        f'version = 2\n[plugins."io.containerd.grpc.v1.cri".registry]\nconfig_path = "{tmp_path}/a:{tmp_path}/b"\n'
    )
    peerd("install", "--hosts", "docker.io", "--containerd-config", config)
    assert (tmp_path / "a" / "docker.io" / "hosts.toml").exists()


def test_hosts_dir_is_a_link_to_folder_of_config_path(tmp_path: Path) -> None:
    first, second, link = tmp_path / "first", tmp_path / "second", tmp_path / "link"
    config = two_folders(tmp_path).containerd_config
    link.symlink_to(first)
    write_files(second, {"ghcr.io/ca.crt": "a certificate"})
    peerd("install", "--hosts", "ghcr.io", "--hosts-dir", link, "--containerd-config", config)
    assert str(second / "ghcr.io" / "ca.crt") in (first / "ghcr.io" / "hosts.toml").read_text()


@pytest.mark.parametrize(
    ("arguments", "server"),
    [
        (["--hosts", "example.local", "--registry", "example.local=http://127.0.0.1:5500"], "http://127.0.0.1:5500"),
        (["--hosts", "http://example.local"], "http://example.local"),
        (["--hosts", "https://example.local"], "https://example.local"),
    ],
)
def test_server_from_options(arguments: list[str], server: str, tmp_path: Path) -> None:
    peerd("install", *arguments, "--hosts-dir", tmp_path)
    assert f'server = "{server}"\n' in (tmp_path / "example.local" / "hosts.toml").read_text()


@pytest.mark.system
def test_unchanged_files_on_read_only_disk(tmp_path: Path) -> None:
    need_root()
    peerd("install", "--hosts", "docker.io", "--hosts-dir", tmp_path)
    mount = 'mount --bind "$1" "$1" && mount -o remount,bind,ro "$1" && exec "$2" hosts install --hosts docker.io --hosts-dir "$1"'
    program = forked_peerd()
    run = completed(["unshare", "--mount", "sh", "-c", mount, "sh", tmp_path, program], timeout=60)
    assert (run.returncode, run.stdout, run.stderr) == (0, f"docker.io: unchanged ({tmp_path})\n", "")


@pytest.mark.system
def test_link_in_read_only_folder_is_left_to_a_later_restore(tmp_path: Path) -> None:
    """The chart's main container can write only to the mirror folder. Its uninstall can also write next to it."""
    need_root()
    config = two_folders(tmp_path).containerd_config
    before = snapshot(tmp_path)
    peerd("install", "--hosts", "docker.io", "--containerd-config", config)
    mount = 'mount --bind "$1/first" "$1/first" && mount --rbind "$1" "$1" && mount -o remount,bind,ro "$1"'
    script = f'{mount} && exec "$2" hosts restore --containerd-config "$1/config.toml"'
    run = completed(["unshare", "--mount", "sh", "-c", script, "sh", tmp_path, forked_peerd()], timeout=60)
    assert (run.returncode, run.stdout, run.stderr) == (0, f"docker.io: restored ({tmp_path}/first)\n", "")
    assert (tmp_path / "first:").exists()
    peerd("restore", "--containerd-config", config)
    assert snapshot(tmp_path) == before


@pytest.fixture
def _strict_umask() -> Iterator[None]:
    before = os.umask(0o077)
    yield
    os.umask(before)


def private_files(root: Path) -> set[str]:
    """The files below `root` that other users cannot read, and the folders that they cannot open."""
    modes = {name: mode for name, (mode, _) in snapshot(root).items()}
    return {name for name, mode in modes.items() if ~mode & (0o005 if stat.S_ISDIR(mode) else 0o004)}


@pytest.mark.usefixtures("_strict_umask")
def test_all_users_can_read_all_but_the_key_whatever_the_umask(tmp_path: Path) -> None:
    first, config = tmp_path / "etc/containerd/certs.d", tmp_path / "config.toml"
    config.write_text(f'[plugins.cri.registry]\nconfig_path = "{first}:{tmp_path}/etc/docker/certs.d"\n')
    with closing(MirrorWatcher(settings_for(first, "docker.io", "_default", config=config))) as node:
        node.start()
        assert (first.parent / "certs.d:").exists()
        assert private_files(tmp_path) == {"config.toml", "etc/containerd/certs.d/.peerd-127.5.0.1.key"}


@pytest.mark.parametrize("is_added_later", [False, True])
@pytest.mark.parametrize("private", ["_default", "_default/hosts.toml"])
def test_copy_of_private_settings_is_private(private: str, is_added_later: bool, tmp_path: Path) -> None:
    if is_added_later:
        peerd("install", "--hosts", "docker.io", "--hosts-dir", tmp_path)
    write_files(tmp_path, {"_default/hosts.toml": '[host."https://cache.test".header]\nAuthorization = "made-up"\n'})
    (tmp_path / private).chmod(0o700)
    peerd("install", "--hosts", "docker.io", "--hosts-dir", tmp_path)
    copies = {f"docker.io/{file.name}" for file in (tmp_path / "docker.io").iterdir() if "made-up" in file.read_text()}
    assert len(copies) == 2
    assert copies <= private_files(tmp_path)


def test_show_and_restore_next_to_unreadable_files(tmp_path: Path) -> None:
    peerd("install", "--hosts", "quay.io", "--hosts-dir", tmp_path)
    (tmp_path / "docker.io" / "hosts.toml").mkdir(
        parents=True
    )  # Docker creates such a folder if the file for --volume is missing.
    write_files(tmp_path, {"ghcr.io/hosts.toml": "# für alle\n".encode("latin-1")})
    listed = peerd("show", "--hosts-dir", tmp_path)
    assert listed.exit_code == 0
    assert "# f\N{REPLACEMENT CHARACTER}r alle\n" in listed.output
    assert f"{tmp_path}/quay.io/hosts.toml: peerd is the first host\n" in listed.output
    restored = peerd("restore", "--hosts-dir", tmp_path)
    assert (restored.exit_code, restored.output) == (0, f"quay.io: restored ({tmp_path})\n")


def test_entry_that_an_administrator_wrote_is_not_denied(tmp_path: Path) -> None:
    """docs/containerd.md shows how to write one without this command."""
    (tmp_path / "docker.io").mkdir()
    file = tmp_path / "docker.io" / "hosts.toml"
    file.write_text('[host."http://127.0.0.1:5000"]\ncapabilities = ["pull", "resolve"]\n')
    assert peerd("show", "--hosts-dir", tmp_path).output.startswith(f"{file}: not changed by peerd\n")
    assert peerd("restore", "--hosts-dir", tmp_path).output == f"{tmp_path}: no hosts.toml was changed by peerd\n"


def test_invalid_file_does_not_affect_others(tmp_path: Path) -> None:
    write_files(tmp_path, {"docker.io/hosts.toml": "[host"})
    run = peerd("install", "--hosts", "docker.io", "--hosts", "ghcr.io", "--hosts-dir", tmp_path)
    assert run.exit_code == 1
    assert run.output.startswith(f"{tmp_path}, docker.io: hosts.toml is left as it is: it is not TOML")
    assert (tmp_path / "ghcr.io" / "hosts.toml").exists()


@pytest.mark.system
def test_configuration_that_only_root_can_read(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.touch(mode=0)
    command = [*UNPRIVILEGED, forked_peerd(), "hosts", "show", "--containerd-config", config]
    run = completed(command, timeout=60)
    assert run.returncode == 1
    assert run.stderr.startswith(f"peerd hosts: {config} cannot be read: Permission denied; run peerd as root, or set ")


def test_invalid_configuration_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may name another folder than the usual one."""
    usual = tmp_path / "certs.d"
    monkeypatch.setattr(install, "DEFAULT_MIRROR_FOLDERS", (usual,))
    monkeypatch.setattr(install, "USUAL_MIRROR_FOLDER", usual)
    config = tmp_path / "config.toml"
    config.write_text("version = \n")
    options = ("--containerd-config", config, "--containerd-socket", tmp_path / "absent")
    for command in (("install", "--hosts", "ghcr.io"), ("show",), ("restore",)):
        run = peerd(*command, *options)
        assert run.exit_code == (1 if command[0] == "install" else 0)
        assert f"{config} cannot be read: Invalid value (at line 1, column 11); correct the file" in run.output
    assert not usual.exists()
    peerd("install", "--hosts", "ghcr.io", "--hosts-dir", usual)
    assert f"{usual}/ghcr.io/hosts.toml: peerd is the first host\n" in peerd("show", *options).output
    restored = peerd("restore", *options)
    assert (restored.exit_code, restored.output) == (0, f"ghcr.io: restored ({usual})\n"), "what is there is restored"


def test_install_requires_hosts(tmp_path: Path) -> None:
    run = peerd("install", "--hosts-dir", tmp_path)
    assert run.exit_code == 2
    assert "--hosts docker.io" in run.output
