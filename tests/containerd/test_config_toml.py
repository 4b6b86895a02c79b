"""The settings for mirror files in containerd's configuration, compared with `containerd config dump`."""

import os
import tomllib
from contextlib import closing
from pathlib import Path

import pytest

from app.containerd.config import (
    DEFAULT_MIRROR_FOLDERS,
    USUAL_MIRROR_FOLDER,
    ConfigUnreadable,
    ContainerdConfig,
    ContainerdVersion,
    changed_file,
    find_content_dir,
    plugin_section,
    read_config,
)
from app.containerd.mirrors import install
from app.containerd.mirrors.install import mirror_folder
from app.doctor.finding import Finding, Severity
from app.doctor.mirroring import check_config, examine_mirroring, observe_config, observe_mirroring
from app.settings import load_settings
from tests.containerd.daemon import Containerd
from tests.containerd.folders import CRI_PLUGIN, IMAGES_PLUGIN, dump_config
from tests.containerd.releases import Programs, containerd_1, containerd_2, with_each_release

CRI = 'plugins."io.containerd.grpc.v1.cri".registry'
IMAGES = 'plugins."io.containerd.cri.v1.images".registry'
DEFAULT = "/etc/containerd/certs.d:/etc/docker/certs.d"
A = 'config_path = "/etc/a"\n'
B = 'config_path = "/etc/b"\n'
CASES = {
    "no settings": {"config.toml": "version = 2\n"},
    "one folder": {"config.toml": f'version = 2\n[{CRI}]\nconfig_path = "/etc/containerd/certs.d"\n'},
    "two folders": {"config.toml": f'version = 2\n[{CRI}]\nconfig_path = "/etc/a:/etc/b"\n'},
    "deprecated mirrors": {"config.toml": f'version = 2\n[{CRI}.mirrors."docker.io"]\nendpoint = ["http://x"]\n'},
    "deprecated certificates": {"config.toml": f'version = 2\n[{CRI}.configs."docker.io".tls]\nca_file = "/x"\n'},
    "an import replaces": {
        "config.toml": f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\nconfig_path = "/etc/a"\n',
        "d/b.toml": f'version = 2\n[{CRI}]\nconfig_path = "/etc/b"\n',
        "d/c.toml": f'version = 2\n[{CRI}]\nconfig_path = "/etc/c"\n',
    },
    "an import replaces the whole section": {
        "config.toml": f'version = 2\nimports = ["d/b.toml"]\n[{CRI}]\nconfig_path = "/etc/a"\n',
        "d/b.toml": f'version = 2\n[{CRI}.mirrors."docker.io"]\nendpoint = ["http://x"]\n',
    },
    "an import of another plugin replaces nothing": {
        "config.toml": f'version = 2\nimports = ["d/b.toml"]\n[{CRI}]\nconfig_path = "/etc/a"\n',
        "d/b.toml": 'version = 2\n[plugins."io.containerd.gc.v1.scheduler"]\nstartup_delay = "1s"\n',
    },
    "imports of imports": {
        "config.toml": f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\nconfig_path = "/etc/a"\n',
        "d/b.toml": 'version = 2\nimports = ["../third.toml"]\n',
        "third.toml": f'version = 2\n[{CRI}]\nconfig_path = "/etc/third"\n',
    },
    "imports in a circle": {
        "config.toml": f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\nconfig_path = "/etc/a"\n',
        "d/b.toml": 'version = 2\nimports = ["FOLDER/d/*.toml"]\n',
    },
    "a pattern that matches nothing": {
        "config.toml": f'version = 2\nimports = ["/nowhere/*.toml"]\n[{CRI}]\nconfig_path = "/etc/a"\n'
    },
    "version 1": {"config.toml": '[plugins.cri.registry]\nconfig_path = "/etc/a"\n'},
    "no version, and the name of version 2": {"config.toml": f"[{CRI}]\n{A}"},
    "version 1, and the name of version 2": {"config.toml": f"version = 1\n[{CRI}]\n{A}"},
    "version 2, and the name of version 3": {"config.toml": f"version = 2\n[{IMAGES}]\n{A}"},
    "version 3": {"config.toml": f"version = 3\n[{IMAGES}]\n{A}"},
    "version 3, and the name of version 2": {"config.toml": f"version = 3\n[{CRI}]\n{A}"},
    "both names": {"config.toml": f"version = 2\n[{CRI}]\n{A}[{IMAGES}]\n{B}"},
    "an import sets the version": {
        "config.toml": f'imports = ["FOLDER/d/*.toml"]\n[{CRI}]\n{A}',
        "d/b.toml": "version = 2\n",
    },
    "an import of an older version": {
        "config.toml": f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\n{A}',
        "d/b.toml": f"version = 1\n[{CRI}]\n{B}",
    },
    "an import of another section of the plugin": {
        "config.toml": f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\n{A}',
        "d/b.toml": 'version = 2\n[plugins."io.containerd.grpc.v1.cri"]\nsandbox_image = "x"\n',
    },
    "an import empties the setting": {
        "config.toml": f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\n{A}',
        "d/b.toml": f'version = 2\n[{CRI}]\nconfig_path = ""\n',
    },
    "a relative pattern": {
        "config.toml": f'version = 2\nimports = ["d/*.toml"]\n[{CRI}]\n{A}',
        "d/b.toml": f"version = 2\n[{CRI}]\n{B}",
    },
    "Go's patterns": {
        "config.toml": f'version = 2\nimports = ["FOLDER/**/[^x]*.toml"]\n[{CRI}]\n{A}',
        "d/.b.toml": f"version = 2\n[{CRI}]\n{B}",
        "d/x.toml": f"version = 2\n[{CRI}]\n{A}",
        "d/e/f.toml": f"version = 2\n[{CRI}]\n{A}",
    },
    "a byte-order mark, CRLF and tabs": {"config.toml": f"\ufeffversion\t=\t2\r\n\t[{CRI}]\r\n\t{A}"},
    "the name of version 1 in version 2": {"config.toml": f"version = 2\n[plugins.cri.registry]\n{A}"},
    "a version that is text": {"config.toml": f'version = "2"\n[{CRI}]\n{A}'},
}
INVALID_FOR = {
    "the name of version 1 in version 2": {1},
    "a version that is text": {1, 2},
    "a byte-order mark, CRLF and tabs": {2},
}
"""Releases, by their major version, that cannot start with the file."""


def write_files(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text.replace("FOLDER", str(folder)), newline="")
    return folder / "config.toml"


@pytest.mark.system
@with_each_release
@pytest.mark.parametrize("case", CASES)
def test_settings_are_those_of_containerd(
    case: str, programs: Programs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_files(tmp_path, CASES[case])
    dump = dump_config(programs.containerd, path)
    if programs.release.major in INVALID_FOR.get(case, ()):
        assert dump.returncode != 0
        with pytest.raises(ConfigUnreadable, match="cannot be read"):
            read_config(path, programs.release)
        return
    assert dump.returncode == 0, dump.stderr
    plugins = tomllib.loads(dump.stdout)["plugins"]
    wanted = plugins[IMAGES_PLUGIN if programs.release.major >= 2 else CRI_PLUGIN]["registry"]
    config = read_config(path, programs.release)
    mirrors, configs = wanted.get("mirrors", ()), wanted.get("configs", ())
    has_default = programs.release.major >= 2 and not mirrors
    assert ":".join(map(str, config.config_path)) == (wanted["config_path"] or (DEFAULT if has_default else ""))
    assert set(config.mirrors) == set(mirrors)
    assert set(config.tls) == (set() if has_default else set(configs))

    monkeypatch.setattr(install, "release_at", lambda _: programs.release)
    options = load_settings({"containerd_config": str(path)}, {})
    assert mirror_folder(options).path == (config.config_path or (USUAL_MIRROR_FOLDER,))[0], (
        "`peerd hosts` writes to the folder that containerd reads"
    )
    version = ".".join(map(str, programs.release))
    is_ok = check_config(observe_config(options, version), version).verdict is Severity.OK
    is_read = bool(config.config_path) and not config.is_joined
    assert is_ok == (is_read and not mirrors and not config.tls), "`peerd doctor` reports what containerd reads"


@pytest.mark.system
def test_default_folders_of_containerd_2(tmp_path: Path) -> None:
    """`config dump` does not show them, because the plugin adds them when it starts."""
    with closing(Containerd(hosts_dir=Path("unset"), programs=containerd_2())) as containerd:
        containerd.config.write_text(containerd.config.read_text().replace('config_path = "unset"\n', ""))
        containerd.start()
        assert DEFAULT in containerd.ctr("plugins", "ls", "--detailed", "id==images").stdout
        config = read_config(containerd.config, containerd.programs.release)
        assert ":".join(map(str, config.config_path)) == DEFAULT


def test_only_containerd_2_has_a_folder_for_drop_ins(tmp_path: Path) -> None:
    """In containerd 1.x, an imported section replaces the whole section, so a drop-in would discard other settings."""
    path = write_files(tmp_path, {"config.toml": 'version = 2\nimports = ["FOLDER/conf.d/*.toml"]\n'})
    assert read_config(path, ContainerdVersion(2, 0)).drop_ins == tmp_path / "conf.d"
    assert read_config(path, ContainerdVersion(1, 7)).drop_ins is None


IMPORTING = f'version = 2\nimports = ["FOLDER/d/*.toml"]\n[{CRI}]\n{A}'


def advice_for(path: Path, version: str, **options: str) -> Finding:
    settings = load_settings({"containerd_config": str(path), "containerd_socket": "/nonexistent", **options}, {})
    return check_config(observe_config(settings, version), version)


@pytest.mark.system
def test_advice_beside_a_copy_of_the_section_works(tmp_path: Path) -> None:
    """NVIDIA's toolkit copies the CRI plugin's section into a drop-in, and containerd 1.x uses only the copy."""
    programs = containerd_1()
    copy = f'version = 2\n[plugins."{CRI_PLUGIN}".containerd.runtimes.nvidia]\nruntime_type = "io.containerd.runc.v2"\n'
    path = write_files(tmp_path, {"config.toml": IMPORTING, "d/99-nvidia.toml": copy, "d/other.toml": "version = 2\n"})
    version = ".".join(map(str, programs.release))
    finding = advice_for(path, version, hosts_dir="/etc/a")
    drop_in = tmp_path / "d/99-nvidia.toml"
    assert f"set this in {drop_in} " in str(finding.advice)

    drop_in.write_text(copy + "\n".join(finding.lines))
    dump = tomllib.loads(dump_config(programs.containerd, path).stdout)
    assert dump["plugins"][CRI_PLUGIN]["registry"]["config_path"] == "/etc/a"
    assert advice_for(path, version, hosts_dir="/etc/a").verdict is Severity.OK


@pytest.mark.parametrize(
    ("version", "setting"),
    [
        *((version, f"[{CRI}]\n{B}") for version in ("1.7.20", "2.1.4", "2.4.3")),
        *((version, f'[{CRI}]\nconfig_path = ""\n') for version in ("1.7.20", "2.1.4")),
        *((version, f'[{CRI}.mirrors."a.test"]\nendpoint = ["http://x"]\n') for version in ("1.7.20", "2.4.3")),
    ],
)
def test_finding_names_the_import_that_decides(version: str, setting: str, tmp_path: Path) -> None:
    files = {"config.toml": IMPORTING, "d/x.toml": f"version = 2\n{setting}", "d/y.toml": "version = 2\n"}
    finding = advice_for(write_files(tmp_path, files), version, hosts_dir="/etc/a")
    assert finding.verdict is Severity.FAILED
    assert str(tmp_path / "d/x.toml") in finding.seen
    assert "peerd.toml" not in finding.line, "containerd would read that file before x.toml"


@pytest.mark.parametrize("main", ["version = 3\n", None], ids=["no imports", "no config.toml"])
@pytest.mark.parametrize(
    ("version", "is_read"), [("2.3.8", False), ("2.3.9", True), ("2.4.0", False), ("2.4.3", False), ("2.4.4", True)]
)
def test_default_imports(
    main: str | None, version: str, is_read: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("app.containerd.config.DEFAULT_IMPORTS", f"{tmp_path}/conf.d/*.toml")
    files = {"conf.d/b.toml": f"version = 3\n[{IMAGES}]\n{B}"} | ({"config.toml": main} if main else {})
    path = write_files(tmp_path, files)
    running = ContainerdVersion.parse(version)
    assert (read_config(path, running).config_path == (Path("/etc/b"),)) is is_read
    path.write_text("version = 3\nimports = []\n")
    assert read_config(path, running).config_path == DEFAULT_MIRROR_FOLDERS


TRANSFERS_SYNC = '[plugins."io.containerd.transfer.v1.local"]\nsync_fs = true\n'


@pytest.mark.parametrize(
    ("version", "main", "imported", "expected"),
    [
        pytest.param("2.4.4", TRANSFERS_SYNC, "", True, id="transfer service"),
        pytest.param("2.4.4", "", TRANSFERS_SYNC, True, id="in an import"),
        pytest.param("2.4.4", TRANSFERS_SYNC, TRANSFERS_SYNC.replace("true", "false"), False, id="the import wins"),
        pytest.param("2.4.4", f'[plugins."{IMAGES_PLUGIN}"]\nuse_local_image_pull = true', TRANSFERS_SYNC, False),
        pytest.param("2.4.4", f'[plugins."{IMAGES_PLUGIN}"]\nimage_pull_with_sync_fs = true', "", True),
        pytest.param("2.0.15", TRANSFERS_SYNC, "", False, id="no pulls by the transfer service"),
    ],
)
def test_layers_are_flushed(version: str, main: str, imported: str, expected: bool, tmp_path: Path) -> None:
    files = {"config.toml": f'version = 3\nimports = ["b.toml"]\n{main}', "b.toml": f"version = 3\n{imported}"}
    assert read_config(write_files(tmp_path, files), ContainerdVersion.parse(version)).flushes_layers is expected


@pytest.mark.system
def test_containerd_2_has_the_setting_that_flushes_layers(tmp_path: Path) -> None:
    programs, path = containerd_2(), write_files(tmp_path, {"config.toml": "version = 3\n"})
    defaults = dump_config(programs.containerd, path).stdout
    for text, expected in ((defaults, False), (defaults.replace(" sync_fs = false", " sync_fs = true"), True)):
        path.write_text(text)
        assert read_config(path, programs.release).flushes_layers is expected


@pytest.mark.system
def test_containerd_2_is_asked_for_its_folder(tmp_path: Path) -> None:
    """peerd sees another file than containerd was started with. A later change to that file waits for a restart."""
    path = write_files(tmp_path, {"config.toml": f"version = 3\n[{IMAGES}]\n{A}"})
    os.utime(path, (1, 1))
    with closing(Containerd(hosts_dir=tmp_path / "real", programs=containerd_2())) as containerd:
        containerd.start()
        options = {"containerd_config": str(path), "containerd_socket": str(containerd.socket), "hosts": "a.test"}

        def finding(**more: str) -> str:
            return examine_mirroring(observe_mirroring(load_settings(options | more, {})))["config_path"][0].seen

        assert mirror_folder(load_settings(options, {})).path == tmp_path / "real"
        assert finding() == f"containerd reads {tmp_path}/real"
        assert finding(hosts_dir="/etc/a").startswith(f"containerd's running configuration names {tmp_path}/real, but")

        later = containerd.socket.stat().st_mtime + 1
        os.utime(path, (later, later))
        assert mirror_folder(load_settings(options, {})).path == Path("/etc/a")
        assert finding() == f"{path} has changed since containerd started"

        containerd.stop()
        assert mirror_folder(load_settings(options, {})).path == Path("/etc/a"), "the report has ended with containerd"


def test_changed_import_is_named(tmp_path: Path) -> None:
    path = write_files(tmp_path, {"config.toml": IMPORTING, "d/b.toml": "version = 2\n", "sock": ""})
    os.utime(path, (1, 1))
    os.utime(tmp_path / "sock", (2, 2))
    assert (
        changed_file(tmp_path / "sock", path, read_config(path, ContainerdVersion(1, 7, 20))) == tmp_path / "d/b.toml"
    )


def test_ignored_section(tmp_path: Path) -> None:
    path = write_files(tmp_path, {"config.toml": f"[{CRI}]\n{A}"})
    assert read_config(path, ContainerdVersion(1, 6, 20)) == ContainerdConfig(ignored=(f"[{CRI}]",))
    assert read_config(path) == ContainerdConfig(ignored=(f"[{CRI}]",))


@pytest.mark.parametrize(
    ("version", "text", "folders"),
    [
        pytest.param(2, f'[{CRI}]\nconfig_path = "etc/a:/etc/b"\n', ["/etc/a", "/etc/b"], id="services run in /"),
        pytest.param(3, f"[{IMAGES}]\n{A}".replace('"', "'"), ["/etc/a"], id="version 3"),
        pytest.param(2, f'imports = "x"\n[{CRI}]\nconfig_path = 7\nmirrors = []\n', [], id="wrong types are ignored"),
    ],
)
def test_folders(version: int, text: str, folders: list[str], tmp_path: Path) -> None:
    path = write_files(tmp_path, {"config.toml": f"version = {version}\n{text}"})
    assert read_config(path) == ContainerdConfig(version, tuple(map(Path, folders)))


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({}, id="no file"),
        pytest.param({"config.toml": "version = \n"}, id="invalid TOML"),
        pytest.param({"config.toml": 'imports = ["absent.toml"]\n'}, id="missing import"),
        pytest.param(
            {"config.toml": 'imports = ["?.toml"]\n', "a.toml": ""},
            id="a question mark without an asterisk is not a pattern",
        ),
    ],
)
def test_invalid_configuration(files: dict[str, str], tmp_path: Path) -> None:
    with pytest.raises(ConfigUnreadable, match="cannot be read"):
        read_config(write_files(tmp_path, files))


@pytest.mark.parametrize(
    ("encoding", "running"),
    [("utf-16", None), ("utf-16", ContainerdVersion(1, 7)), ("cp1252", ContainerdVersion(2, 1))],
    ids=["UTF-16", "UTF-16 for containerd 1", "legacy encoding for containerd 2"],
)
def test_error_names_the_wrong_encoding(encoding: str, running: ContainerdVersion | None, tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_text("# für alle\nversion = 2\n", encoding=encoding)
    with pytest.raises(ConfigUnreadable, match=f"^{path} cannot be read: it is not saved as UTF-8; "):
        read_config(path, running)


def test_missing_import_is_named(tmp_path: Path) -> None:
    path = write_files(tmp_path, {"config.toml": 'imports = ["d/*.toml"]', "d/a.toml": 'imports = ["../absent.toml"]'})
    fault = f"{tmp_path}/d/a.toml cannot be read: it imports {tmp_path}/absent.toml, which does not exist"
    with pytest.raises(ConfigUnreadable, match=f"^{fault}$"):
        read_config(path)


@pytest.mark.parametrize("version", [1, 2, 3])
def test_advised_section_is_read(version: int, tmp_path: Path) -> None:
    text = f'version = {version}\n{plugin_section(version)}\nconfig_path = "/etc/a"\n'
    assert read_config(write_files(tmp_path, {"config.toml": text})).config_path == (Path("/etc/a"),)


@pytest.mark.system
@pytest.mark.parametrize(
    ("images", "is_joined"),
    [("", True), ("discard_unpacked_layers = true", False), ("disable_snapshot_annotations = false", False)],
)
def test_joined_folders_of_containerd_2(images: str, is_joined: bool) -> None:
    """containerd joins the folders if it pulls by its transfer service. It logs if a setting prevents that."""
    with closing(Containerd(hosts_dir=Path("/etc/a:/etc/b"), programs=containerd_2(), images=images)) as containerd:
        containerd.start()
        assert ("Falling back to local image pull mode" in (containerd.folder / "log").read_text()) is not is_joined
        assert read_config(containerd.config, containerd.programs.release).is_joined is is_joined


ROOT = 'root = "{folder}/data"\n'
ADDRESS = '[grpc]\naddress = "{folder}/sock"\n'


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        pytest.param(ROOT + ADDRESS, True, id="root and socket"),
        pytest.param(
            ROOT + '[plugins."io.containerd.server.v1.grpc"]\naddress = "{folder}/sock"', True, id="version 4"
        ),
        pytest.param('root = "/absent"\nimports = ["root.toml"]\n' + ADDRESS, True, id="an import takes precedence"),
        pytest.param(ROOT, False, id="the file of the containerd at the usual socket"),
        pytest.param('root = "{folder}/absent"\n' + ADDRESS, False, id="a folder that is not mounted"),
        pytest.param("root = 1\n" + ADDRESS, False, id="not a path"),
        pytest.param("root = ", False, id="not TOML"),
    ],
)
def test_content_folder(tmp_path: Path, text: str, is_found: bool) -> None:
    content = tmp_path / "data/io.containerd.content.v1.content"
    content.mkdir(parents=True)
    (tmp_path / "root.toml").write_text(ROOT.format(folder=tmp_path))
    (tmp_path / "config.toml").write_text(text.format(folder=tmp_path))
    assert find_content_dir(tmp_path / "config.toml", tmp_path / "sock", None) == (content if is_found else None)
