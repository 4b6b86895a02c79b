"""How `peerd doctor` collects its facts, with real files, sockets and a real containerd."""

import datetime as dt
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.api.models import Cache
from app.cli import main
from app.containerd.config import ContainerdVersion, release_at
from app.containerd.mirrors.certificate import key_file, new_key
from app.doctor.checks import (
    check_endpoint,
)
from app.doctor.disk import check_disk
from app.doctor.finding import Severity, size_text
from app.doctor.mirroring import check_containerd, observe_config, observe_containerd
from app.settings import Settings, load_settings
from tests.containerd.daemon import Containerd
from tests.containerd.folders import two_folders, write_files
from tests.containerd.registry import serving, serving_as_peerd
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.origin import always
from tests.support.program import UNPRIVILEGED

NOW = dt.datetime.now(dt.UTC)


def settings(**options: object) -> Settings:
    return load_settings({name: str(value) for name, value in options.items()}, {})


@pytest.mark.system
def test_containerd_version_is_read() -> None:
    with closing(Containerd()) as containerd:
        assert observe_containerd(containerd.socket).error == "no such socket"
        containerd.start()
        facts = observe_containerd(containerd.socket)
        assert facts.error is None
        assert facts.version is not None
        assert facts.version.startswith("1.")


@pytest.mark.system
@pytest.mark.parametrize(
    ("fault", "reason"), [("SIGSTOP", "DEADLINE_EXCEEDED"), ("SIGKILL", "UNAVAILABLE"), ("SIGTERM", "no such socket")]
)
def test_containerd_that_stops_responding_is_a_fault_and_keeps_its_release(fault: str, reason: str) -> None:
    """Without the release, a correct config.toml could be misread, and become a second finding."""
    with closing(Containerd()) as containerd:
        containerd.start()
        healthy = observe_containerd(containerd.socket)
        with ExitStack() as broken:
            if fault == "SIGSTOP":
                broken.enter_context(containerd.paused())
            else:
                containerd.stop(signal.Signals[fault])
                broken.callback(containerd.start)
            facts = observe_containerd(containerd.socket)
            finding = check_containerd(facts, mirrored=True)
            assert finding.verdict is Severity.FAILED
            assert reason in finding.seen
            assert (
                release_at(containerd.socket) == ContainerdVersion.parse(facts.version) == containerd.programs.release
            )
        assert observe_containerd(containerd.socket) == healthy


@pytest.mark.system
def test_release_follows_an_upgrade_of_containerd() -> None:
    with closing(Containerd()) as containerd:
        for programs in (containerd_1(), containerd_2()):
            containerd.programs = programs
            containerd.start()
            assert release_at(containerd.socket) == programs.release
            containerd.stop()


def test_abandoned_socket_is_unavailable(tmp_path: Path) -> None:
    path = tmp_path / "sock"
    with socket.socket(socket.AF_UNIX) as unused_socket:
        unused_socket.bind(str(path))
    facts = observe_containerd(path)
    assert facts.version is None
    assert "UNAVAILABLE" in str(facts.error)


def test_mirror_folder_is_read_from_the_configuration(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    assert observe_config(settings(containerd_config=config), None).is_missing
    config.write_text(f'version = 3\n[plugins."io.containerd.cri.v1.images".registry]\nconfig_path = "{tmp_path}/d"\n')
    facts = observe_config(settings(containerd_config=config), None)
    assert facts.config is not None
    assert facts.config.config_path == (facts.mirror_folder,) == (tmp_path / "d",)


def test_other_program_closed_port_and_unusable_ca_are_distinguished(tmp_path: Path) -> None:
    ca, other_ca = tmp_path / "ca.pem", tmp_path / "other.pem"
    other_ca.write_text(new_key("127.0.0.1"))
    with serving_as_peerd(tmp_path, None) as registry, serving(None) as plain:
        url = registry.url
        registry.at("/v2/", always(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"))
        assert check_endpoint(url, ca).seen.startswith(f"{ca} is unusable (No such file or directory)")
        ca.touch()
        assert check_endpoint(url, ca).seen.startswith(f"{ca} is unusable")
        ca.write_text(key_file(tmp_path, "127.0.0.1").read_text())
        assert check_endpoint(url, ca).seen.startswith(f"{url} is not peerd: it answers 404 Not Found")
        for other in (url, plain.url.replace("http:", "https:")):
            assert check_endpoint(other, other_ca).seen.startswith(f"{other} does not present the certificate")
    assert "does not respond (Connection refused)" in check_endpoint(url, ca).seen


def test_disk_space_is_read_without_a_cache_folder(tmp_path: Path) -> None:
    seen = check_disk(settings(cache_dir=tmp_path / "a" / "b", cache_size="1000TiB"), None).seen
    reserve = size_text(shutil.disk_usage(tmp_path).total * 16 // 100)
    assert f"GiB free on its disk; the cache uses 0.0 MiB of 1024000.0 GiB and leaves {reserve} free" in seen


def cache_status(folder: Path) -> Cache:
    """What a running node reports about an empty cache on a disk with 3 GiB free."""
    sizes = {"used_bytes": 0, "quota_bytes": 1, "limit_bytes": 1, "min_free_bytes": 0, "free_bytes": 3 << 30}
    return Cache(dir=str(folder), contents=0, chunks=0, **sizes)


def test_cache_folder_of_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An administrator may run the command without root."""
    monkeypatch.setattr(os, "access", lambda _, mode: mode != os.W_OK)
    running = cache_status(tmp_path)
    options = settings(cache_dir=tmp_path)
    assert check_disk(options, None).seen == f"{tmp_path} cannot be written to by this user"
    assert check_disk(options, running).verdict is Severity.OK, "the running node can write to it"


def test_running_node_reports_its_own_disk(tmp_path: Path) -> None:
    cache = cache_status(Path("/data/elsewhere"))
    assert check_disk(settings(cache_dir=tmp_path), cache).seen.startswith("/data/elsewhere has 3.0 GiB free")


def test_doctor_without_containerd_and_node_exits_with_1(tmp_path: Path) -> None:
    options = {
        "--node": "http://127.0.0.1:1",
        "--hosts": "ghcr.io",
        "--hosts-dir": tmp_path,
        "--containerd-config": tmp_path / "config.toml",
        "--containerd-socket": tmp_path / "sock",
        "--cache-dir": tmp_path,
        "--http-addr": "127.0.0.1:1",
    }
    words = [str(part) for option in options.items() for part in option]
    run = CliRunner().invoke(main, ["doctor", *words])
    assert run.exit_code == 1
    verdicts = [line.split()[:2] for line in run.output.splitlines() if not line.startswith(" ")]
    assert verdicts[:4] == [
        ["failed", "containerd:"],
        ["failed", "config_path:"],
        ["failed", "mirror"],
        ["failed", "mirror"],
    ]
    as_json = CliRunner().invoke(main, ["doctor", "--json", *words])
    subjects = [finding["subject"] for finding in json.loads(as_json.output)]
    assert subjects == ["containerd", "config_path", "mirror of ghcr.io", "mirror door", "node", "clock", "disk"]
    clock = dt.datetime.fromisoformat(json.loads(as_json.output)[-2]["seen"][:19] + "Z")
    assert abs(clock - dt.datetime.now(dt.UTC)) < dt.timedelta(minutes=1)


def mirror_file_result(tmp_path: Path, *options: str | Path) -> str:
    """The finding of `peerd doctor` about the mirror file for ghcr.io."""
    files = ("--containerd-socket", tmp_path / "sock", "--cache-dir", tmp_path, *options)
    arguments = ("--json", "--hosts", "ghcr.io", "--http-addr", "127.0.0.1:1", "--node", "http://127.0.0.1:1")
    run = CliRunner().invoke(main, ["doctor", *arguments, *map(str, files)])
    return next(found["seen"] for found in json.loads(run.output) if found["subject"] == "mirror of ghcr.io")


def test_invalid_default_file_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "_default" / "hosts.toml"
    file.parent.mkdir()
    file.write_text("server = ghcr.io\n")
    assert mirror_file_result(tmp_path, "--hosts-dir", tmp_path).startswith(f"{file}: it is not TOML")


def test_settings_hidden_by_an_earlier_folder_are_reported(tmp_path: Path) -> None:
    first, second, config = tmp_path / "first", tmp_path / "second", two_folders(tmp_path).containerd_config
    write_files(first, {"ghcr.io/hosts.toml": '[host."https://127.0.0.1:61001"]\n'})
    write_files(second, {"ghcr.io/ca.crt": "a certificate"})
    hidden = str(second / "ghcr.io" / "ca.crt")
    assert hidden in mirror_file_result(tmp_path, "--containerd-config", config)
    (first / "ghcr.io" / "hosts.toml").write_text(f'ca = "{hidden}"\n[host."https://127.0.0.1:61001"]\n')
    assert hidden not in mirror_file_result(tmp_path, "--containerd-config", config)


@pytest.mark.system
def test_folder_that_only_root_can_open_is_reported(tmp_path: Path) -> None:
    """k3s and RKE2 have containerd's configuration in such a folder."""
    closed = tmp_path / "agent"
    closed.mkdir(mode=0)
    program = f"""if True:
        from app.cli import main
        from app.settings import distributions
        distributions._SOCKETS = {{"{closed}/config.toml": "{closed}/containerd.sock"}}
        main()
    """
    words = ["--json", "--node", "http://127.0.0.1:1", "--hosts", "docker.io", "--cache-dir", closed / "cache"]
    command = [*UNPRIVILEGED, sys.executable, "-c", program, "doctor", *words, "--hosts-dir", closed / "certs.d"]
    run = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert run.stderr == ""
    findings = {finding["subject"]: finding for finding in json.loads(run.stdout)}
    assert findings["config_path"]["seen"] == f"{closed}/config.toml cannot be read: Permission denied"
    assert findings["disk"]["verdict"] == "failed"
