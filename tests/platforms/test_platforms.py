"""Mirrors on each platform.

Folders next to this file contain the platforms' configuration files, with their paths on a node.
"""

import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import main
from app.containerd.config import ContainerdVersion
from app.containerd.mirrors import install
from app.containerd.mirrors.watcher import MirrorWatcher
from app.doctor import mirroring
from app.doctor.finding import Finding, Severity
from app.doctor.mirroring import examine_mirroring
from app.settings import load_settings
from tests.containerd.folders import CRI_PLUGIN, IMAGES_PLUGIN, MIRROR_URL, Tree, dump_config, snapshot, write_files
from tests.containerd.releases import containerd_1, containerd_2
from tests.platforms.platforms import FOLDER, PLATFORMS, Platform
from tests.support.machine import Machine, machine

pytestmark = pytest.mark.system

WITHOUT_CONFIG_PATH = [
    Platform("aks-before-1.22", ContainerdVersion(1, 6), "/etc/containerd/certs.d"),
    Platform("debian", ContainerdVersion(1, 6), "/etc/containerd/certs.d"),
    Platform("kind", ContainerdVersion(1, 7), "/etc/containerd/certs.d"),
    Platform("kind", ContainerdVersion(2, 1), "/etc/containerd/certs.d"),
]


def name_of(platform: Platform) -> str:
    return f"{platform.files}, containerd {platform.containerd.major}.{platform.containerd.minor}"


@pytest.fixture(params=PLATFORMS, ids=name_of)
def platform(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Platform:
    """Each platform, with its release of containerd."""
    platform: Platform = request.param
    monkeypatch.setattr(install, "release_at", lambda _: platform.containerd)
    monkeypatch.setattr(mirroring, "version_at", lambda _: ".".join(map(str, platform.containerd)))
    return platform


@pytest.fixture
def node(platform: Platform) -> Iterator[Machine]:
    """A machine with the platform's configuration files."""
    root = FOLDER / platform.files
    files = {f"/{path.relative_to(root)}": path.read_text() for path in root.rglob("*") if path.is_file()}
    with machine({"/etc/containerd/a-file": "", **files}) as node:
        yield node


def peerd(*arguments: str) -> str:
    run = CliRunner().invoke(main, arguments)
    assert run.exit_code == 0, run.output
    return run.output


def test_install_and_restore(platform: Platform, node: Machine) -> None:
    def configuration_files() -> dict[str, Tree]:
        return {folder: snapshot(Path(folder)) for folder in ("/etc", "/var/lib")}

    before = node.run(configuration_files)
    node.run(lambda: peerd("hosts", "install", "--hosts", "docker.io ghcr.io"))
    for registry in ("docker.io", "ghcr.io"):
        text = node.run(Path(platform.mirrors, registry, "hosts.toml").read_text)
        assert next(iter(tomllib.loads(text)["host"])) == MIRROR_URL
    node.run(lambda: peerd("hosts", "restore"))
    assert node.run(configuration_files) == before


def finding(node: Machine) -> Finding:
    """The finding of `peerd serve` and `peerd doctor` about containerd's configuration."""
    facts = node.run(lambda: mirroring.observe_mirroring(load_settings({"hosts": "docker.io"}, {})))
    (result,) = examine_mirroring(facts)["config_path"]
    return result


def folders_of_containerd(platform: Platform, node: Machine) -> str:
    """The value of `config_path`, as containerd itself reads the configuration."""
    is_modern = platform.containerd.major > 1
    programs = containerd_2() if is_modern else containerd_1()
    dump = node.run(lambda: dump_config(programs.containerd, load_settings({}, {}).containerd_config))
    assert dump.returncode == 0, dump.stderr
    plugin = tomllib.loads(dump.stdout)["plugins"][IMAGES_PLUGIN if is_modern else CRI_PLUGIN]
    return str(plugin["registry"]["config_path"])


def test_containerd_reads_folder_with_mirrors(platform: Platform, node: Machine) -> None:
    folders = folders_of_containerd(platform, node)
    # Without a setting, containerd 2.2 and newer add the usual folders when they start.
    assert (folders.split(":")[0] or "/etc/containerd/certs.d") == platform.mirrors
    assert folders or platform.containerd >= (2, 2)


def test_doctor_reports_no_problem_after_install(platform: Platform, node: Machine) -> None:
    node.run(lambda: peerd("hosts", "install", "--hosts", "docker.io"))
    assert finding(node) == Finding("config_path", Severity.OK, f"containerd reads {platform.mirrors}")


@pytest.mark.parametrize("platform", WITHOUT_CONFIG_PATH, ids=name_of, indirect=True)
def test_configuration_works_with_lines_from_doctor(platform: Platform, node: Machine) -> None:
    missing = finding(node)
    assert missing.seen == "not set in /etc/containerd/config.toml: containerd reads no hosts.toml"
    assert str(missing) in node.run(lambda: peerd("hosts", "install", "--hosts", "docker.io"))

    def apply_advice() -> None:
        with Path("/etc/containerd/config.toml").open("a") as file:
            file.writelines(f"{line}\n" for line in missing.lines)

    node.run(apply_advice)
    assert finding(node) == Finding("config_path", Severity.OK, f"containerd reads {platform.mirrors}")
    assert folders_of_containerd(platform, node) == platform.mirrors


@pytest.mark.parametrize(
    "platform",
    [Platform("gke-with-mirrors", ContainerdVersion(1, 7), "/etc/containerd/certs.d")],
    ids=name_of,
    indirect=True,
)
def test_deprecated_mirrors_are_reported(node: Machine) -> None:
    assert "has mirrors of docker.io in a deprecated section" in finding(node).seen


@pytest.mark.parametrize("platform", [one for one in PLATFORMS if one.files == "gke"], ids=name_of, indirect=True)
def test_mirrors_in_old_folder_are_removed(platform: Platform, node: Machine) -> None:
    old_folder = Path("/etc/containerd/certs.d")
    other_node = MirrorWatcher(load_settings({"hosts": "docker.io", "hosts_dir": str(old_folder)}, {}))
    node.run(other_node.start)
    node.run(lambda: install.manage_mirrors(load_settings({"hosts": "docker.io"}, {})))
    assert node.run((old_folder / "docker.io").exists), "another running node keeps them"
    node.run(other_node.close)
    node.run(lambda: install.manage_mirrors(load_settings({"hosts": "docker.io"}, {})))
    assert not node.run(old_folder.exists)
    assert MIRROR_URL in node.run(Path(platform.mirrors, "docker.io/hosts.toml").read_text)


@pytest.mark.parametrize("platform", [one for one in PLATFORMS if one.files == "gke"], indirect=True)
def test_mirrors_behind_symlink_are_kept(platform: Platform, node: Machine) -> None:
    node.run(lambda: Path("/etc/containerd/certs.d").symlink_to("hosts.d"))
    node.run(lambda: install.manage_mirrors(load_settings({"hosts": "docker.io"}, {})))
    assert MIRROR_URL in node.run(Path(platform.mirrors, "docker.io/hosts.toml").read_text)


@pytest.mark.parametrize("platform", [one for one in PLATFORMS if one.files == "eks"], ids=name_of, indirect=True)
def test_certificates_are_kept_with_invalid_configuration(node: Machine) -> None:
    folders = [Path("/etc/containerd/certs.d"), Path("/etc/docker/certs.d")]

    def start() -> Tree:
        install.manage_mirrors(load_settings({"hosts": "ghcr.io"}, {}))
        return snapshot(folders[0])

    node.run(lambda: write_files(folders[1], {"ghcr.io/ca.crt": "a certificate"}))
    before = node.run(start)
    assert "/etc/docker/certs.d/ghcr.io/ca.crt" in str(before["ghcr.io/hosts.toml"])
    node.run(lambda: Path("/etc/containerd/config.toml").write_text("version = "))
    assert node.run(start) == before
