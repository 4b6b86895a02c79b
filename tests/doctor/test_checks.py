"""The exact output of `peerd doctor` for a node without problems, and for each fault."""

import datetime as dt
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from app.api.models import Cache, Report
from app.api_client.node import NodeClient, NodeUnreachable, NotPeerd
from app.containerd.config import ContainerdConfig, plugin_section
from app.doctor import checks, disk
from app.doctor.checks import ListenerFacts
from app.doctor.finding import ok
from app.doctor.mirroring import ConfigFacts, ContainerdFacts, MirrorFileFacts, MirroringFacts, examine_mirroring
from app.observability.metrics import MIRROR_FAULTS
from app.settings import load_settings

NOW = dt.datetime(2026, 3, 1, 12, 0, tzinfo=dt.UTC)
CERTS_D = Path("/etc/containerd/certs.d")
URL = "http://127.0.0.1:30000"
MIRROR_URL = "https://127.30.0.1:61000"
SOCKET = Path("/run/containerd/containerd.sock")
CONFIG = ConfigFacts(Path("/etc/containerd/config.toml"), ContainerdConfig(2, (CERTS_D,)), CERTS_D)
MIRROR = MirrorFileFacts("ghcr.io", CERTS_D / "ghcr.io/hosts.toml", (MIRROR_URL, "https://ghcr.io"))
MIRRORING = MirroringFacts(ContainerdFacts(SOCKET, "1.7.12"), CONFIG, (MIRROR,), MIRROR_URL)
LISTENERS = (
    ListenerFacts("node-a", True, "peer", "10.0.0.1:5001"),
    ListenerFacts("node-a", True, "gossip", "10.0.0.1:5002"),
    ListenerFacts("node-b", False, "peer", "10.0.0.2:5001"),
    ListenerFacts("node-b", False, "gossip", "10.0.0.2:5002"),
)
CERTIFICATE = ok("certificate", "/etc/peerd/node-a.crt for node-a.peerd, until 2026-12-26")
TLS = {"tls_ca": Path("ca.crt"), "tls_cert": Path("/etc/peerd/node-a.crt"), "tls_key": Path("node-a.key")}
SETTINGS = load_settings(
    {"node_name": "node-a", "http_addr": "127.0.0.1:30000", "advertise_host": "127.0.0.1", "cache_min_free": "0"}, {}
)
CACHE = Cache(
    used_bytes=4 << 30,
    quota_bytes=10 << 30,
    limit_bytes=10 << 30,
    min_free_bytes=0,
    dir="/var/lib/peerd",
    free_bytes=50 << 30,
    contents=0,
    chunks=0,
)
NO_FINDINGS = Report(nodes=1, findings=[], unknown=[], remedy=None)


def read_golden() -> dict[str, list[str]]:
    """The lines in golden.txt, by heading."""
    sections = (Path(__file__).parent / "golden.txt").read_text().split("\n## ")[1:]
    return {section.splitlines()[0]: section.rstrip("\n").splitlines()[1:] for section in sections}


GOLDEN = read_golden()


def report(**faults: Any) -> list[str]:
    """The output if the machine and the node answer with these faults."""
    given = faults.pop
    node = Mock(state=given("state", "ready"), version="1.0.0", membership=given("membership", "serf"))
    node.doors.http = "127.0.0.1:30000"
    members = SimpleNamespace(alive=given("alive", 3), failed=given("failed", 0))
    status = SimpleNamespace(
        node=node,
        members=members,
        report=given("observed", NO_FINDINGS),
        cache=CACHE.model_copy(update=given("disk", {})),
    )
    settings = SETTINGS.model_copy(update=given("tls", TLS))
    files = Mock(access=Mock(return_value=False), statvfs=Mock(side_effect=OSError))
    with (
        patch.multiple(disk, os=files, nearest_existing=lambda folder: folder.parent),
        patch.multiple(
            checks,
            recognise=Mock(side_effect=[given("node", None), given("endpoint", None)]),
            api=Mock(status=Mock(return_value=status)),
            observe_listeners=Mock(return_value=given("listeners", LISTENERS)),
            check_certificate=Mock(return_value=CERTIFICATE),
            ctypes=Mock(**{"CDLL.return_value.adjtimex.return_value": given("adjtimex", 0)}),
            shutil=Mock(wraps=shutil, which=Mock(return_value=given("igzip", "/usr/bin/igzip"))),
            check_overlaybd=Mock(return_value=None),
            observe_mirroring=Mock(return_value=replace(MIRRORING, **faults)),
        ),
    ):
        return "\n".join(map(str, checks.examine(settings, NodeClient(URL), Path(), NOW).findings)).splitlines()


def test_good_node_has_only_ok_findings() -> None:
    assert report() == GOLDEN["no problems"]


def test_node_without_peers_gets_a_warning() -> None:
    assert report(mirrors=(), listeners=(), tls={}, membership="alone", alive=1) == GOLDEN["no mirrors and no peers"]


def test_fault_that_the_node_reports_too_is_shown_once() -> None:
    found = [disk.space_fault(0, 0, 1), disk.REFUSES_CHUNKS]
    observed = SimpleNamespace(findings=[one.to_api([]) for one in found if one], remedy=None)
    lines = report(disk={"free_bytes": 10 << 20}, observed=observed)
    assert [line for line in lines if "disk: " in line] == [*GOLDEN["the disk is full"], str(disk.REFUSES_CHUNKS)]


def test_small_disk_is_shown_once() -> None:
    found = disk.size_fault(6 << 30, 0, 10 << 30)
    assert found is not None
    lines = report(disk={"free_bytes": 5 << 30}, observed=SimpleNamespace(findings=[found.to_api([])], remedy=None))
    (line,) = (line for line in lines if "disk: " in line)
    assert "cannot grow beyond" in line


def test_metric_has_all_reasons() -> None:
    assert tuple(examine_mirroring(MIRRORING)) == MIRROR_FAULTS


def config(**changes: object) -> ConfigFacts:
    return replace(CONFIG, config=replace(CONFIG.config, **changes))


def with_unreachable(member: int, error: str) -> tuple[ListenerFacts, ...]:
    return tuple(replace(one, error=error) if index == member else one for index, one in enumerate(LISTENERS))


def with_distrusted_members(reason: str) -> tuple[ListenerFacts, ...]:
    others = [
        ListenerFacts(f"node-{name}", False, "peer", f"10.0.0.{number}:5001", tls_fault=reason)
        for number, name in ((3, "c"), (4, "d"))
    ]
    return (*LISTENERS, *others)


FAULTS: dict[str, dict[str, object]] = {
    "containerd does not run": {"containerd": ContainerdFacts(SOCKET, None, "no such socket")},
    "containerd does not run, and no registry is mirrored": {
        "containerd": ContainerdFacts(SOCKET, None, "no such socket"),
        "mirrors": (),
    },
    "containerd is too old": {"containerd": ContainerdFacts(SOCKET, "1.4.13")},
    "config_path is missing": {"config": config(config_path=())},
    "config_path is missing for containerd 2": {
        "config": config(config_path=(), version=3),
        "containerd": ContainerdFacts(SOCKET, "2.1.4"),
    },
    "the file has no version": {"config": config(config_path=(), version=1, ignored=(plugin_section(2),))},
    "the file has a section of containerd 2": {
        "config": config(config_path=(), version=3, ignored=(plugin_section(3),))
    },
    "config_path is missing, and drop-in files are read": {
        "config": config(config_path=(), version=3, drop_ins=Path("/etc/containerd/conf.d")),
        "containerd": ContainerdFacts(SOCKET, "2.1.4"),
    },
    "the configuration is missing": {
        "config": replace(
            CONFIG, config=None, error="/etc/containerd/config.toml cannot be read: No such file", is_missing=True
        )
    },
    "the configuration is invalid": {
        "config": replace(CONFIG, config=None, error="/etc/containerd/config.toml cannot be read: Expected '='")
    },
    "the configuration is newer than containerd's process": {"config": replace(CONFIG, changed=CONFIG.path)},
    "config_path names another folder": {"config": config(config_path=(Path("/etc/a"), Path("/etc/b")))},
    "containerd joins several folders": {
        "config": config(config_path=(CERTS_D, Path("/etc/docker/certs.d")), version=3, is_joined=True),
        "containerd": ContainerdFacts(SOCKET, "2.2.1"),
    },
    "deprecated mirrors": {"config": config(config_path=(), mirrors=("docker.io", "ghcr.io"))},
    "deprecated mirrors and config_path": {"config": config(mirrors=("docker.io",), tls=("ghcr.io",))},
    "no mirror file": {"mirrors": (replace(MIRROR, hosts=None),)},
    "no mirror file, and a folder that is not mounted": {"mirrors": (replace(MIRROR, hosts=None, is_writable=False),)},
    "a mirror file without peerd": {"mirrors": (replace(MIRROR, hosts=("https://cache",)),)},
    "peerd is not the first host": {"mirrors": (replace(MIRROR, hosts=("https://cache", MIRROR_URL)),)},
    "an entry hides a later folder": {"mirrors": (replace(MIRROR, hidden=("/etc/docker/certs.d/ghcr.io/ca.crt",)),)},
    "a mirror file that is not TOML": {"mirrors": (replace(MIRROR, hosts=None, error="hosts.toml is not TOML"),)},
    "nothing listens at the mirror's URL": {"endpoint": NodeUnreachable("Connection refused")},
    "another program listens at the mirror's URL": {"endpoint": NotPeerd(MIRROR_URL, "it answers like a registry")},
    "the node is down, and the cache's folder is not writable": {
        "node": NodeUnreachable(f"nothing listens at {URL}: start a node")
    },
    "the node starts": {"state": "starting"},
    "there are no other members": {"alive": 1},
    "there are no other members, and Serf is not used": {"alive": 1, "membership": "dns"},
    "a member has failed": {"failed": 1},
    "a peer's port is closed": {"listeners": with_unreachable(2, "timed out")},
    "its own gossip port is not at the advertised address": {"listeners": with_unreachable(1, "Connection refused")},
    "a peer's connection stalls": {
        "listeners": (*LISTENERS[:2], replace(LISTENERS[2], error="timed out", is_open=True), LISTENERS[3])
    },
    "this node reaches no other": {
        "listeners": (
            *with_unreachable(2, "timed out"),
            ListenerFacts("node-c", False, "peer", "10.0.0.3:5001", "timed out"),
        )
    },
    "members of another CA": {"listeners": with_distrusted_members("its certificate was issued by another CA")},
    "the clock is not synchronised": {"adjtimex": 5},
    "the disk is full": {"disk": {"free_bytes": 10 << 20}},
    "the disk is fuller than --cache-min-free": {"disk": {"min_free_bytes": 60 << 30}},
    "--cache-min-free limits the cache": {"disk": {"min_free_bytes": 48 << 30}},
    "the cache cannot grow": {"disk": {"free_bytes": 5 << 30}},
}


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_has_the_expected_finding(fault: str) -> None:
    good = set(report())
    lines = report(**FAULTS[fault])
    assert [line for line in lines if line not in good] == GOLDEN[fault]


def test_golden_file_has_no_unused_texts() -> None:
    assert set(GOLDEN) == {*FAULTS, "no problems", "no mirrors and no peers"}


@pytest.mark.parametrize(
    ("version", "igzip", "is_advised"),
    [("2.0.0", None, True), ("2.0.0", "/usr/bin/igzip", False), ("1.7.12", None, False)],
)
def test_igzip_is_advised_without_a_warning(version: str, igzip: str | None, is_advised: bool) -> None:
    lines = report(containerd=ContainerdFacts(SOCKET, version), igzip=igzip)
    assert all(line.startswith("ok ") for line in lines)
    assert any("igzip" in line for line in lines) == is_advised
