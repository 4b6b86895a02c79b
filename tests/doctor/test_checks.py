"""The exact findings of `peerd doctor` for a node without problems, and for each fault."""

import ctypes
import datetime as dt
import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from app.api.models import Cache, Member, MemberList, Report, Status
from app.api_client.node import NodeClient
from app.containerd.config import ContainerdConfig, plugin_section
from app.doctor import checks, disk
from app.doctor.checks import ListenerFacts, check_clock, check_endpoint, check_listeners, check_node, examine
from app.doctor.finding import Finding, Severity
from app.doctor.mirroring import ConfigFacts, ContainerdFacts, MirrorFileFacts, MirroringFacts, examine_mirroring
from app.observability.metrics import MIRROR_FAULTS
from app.settings import load_settings
from tests.access.in_process import local_node
from tests.support.origin import Origin, always, file
from tests.support.ports import free_port
from tests.upstream.certificates import Authority
from tests.upstream.conversation import response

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
PEERD = response(200, X_MS_Peerd_Node="node-a")


def read_golden() -> dict[str, list[str]]:
    """The lines in golden.txt, by heading."""
    sections = (Path(__file__).parent / "golden.txt").read_text().split("\n## ")[1:]
    return {section.splitlines()[0]: section.rstrip("\n").splitlines()[1:] for section in sections}


GOLDEN = read_golden()


def lines_of(findings: Iterable[Finding]) -> list[str]:
    return "\n".join(map(str, findings)).splitlines()


def problems_in(findings: Iterable[Finding]) -> list[str]:
    """The lines that a node without problems does not have."""
    return [line for line in lines_of(findings) if line not in GOLDEN["no problems"]]


def good_lines(*subjects: str) -> list[str]:
    """The lines about these subjects for a node without problems."""
    return [line for line in GOLDEN["no problems"] if line.removeprefix("ok").strip().startswith(subjects)]


# containerd and its hosts.toml


def config(**changes: object) -> ConfigFacts:
    return replace(CONFIG, config=replace(CONFIG.config, **changes))


def mirroring_findings(**faults: object) -> list[Finding]:
    return [one for found in examine_mirroring(replace(MIRRORING, **faults)).values() for one in found]


MIRRORING_FAULTS: dict[str, dict[str, object]] = {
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
    "no registry is mirrored": {"mirrors": ()},
}


def test_good_mirroring() -> None:
    assert lines_of(mirroring_findings()) == good_lines("containerd", "config_path", "mirror of")


@pytest.mark.parametrize("fault", MIRRORING_FAULTS)
def test_fault_of_mirroring(fault: str) -> None:
    assert problems_in(mirroring_findings(**MIRRORING_FAULTS[fault])) == GOLDEN[fault]


def test_metric_has_all_reasons() -> None:
    assert tuple(examine_mirroring(MIRRORING)) == MIRROR_FAULTS


# The mirror listener

ENDPOINTS = {
    "nothing listens at the mirror's URL": None,
    "another program listens at the mirror's URL": response(200, Docker_Distribution_Api_Version="registry/2.0"),
}


def endpoint_lines(folder: Path, reply: bytes | None) -> list[str]:
    """The finding about a server that sends `reply`, or that has stopped, as if it were at MIRROR_URL."""
    authority = Authority(folder)
    with Origin.running(authority.server("localhost")) as server:
        server.at("/v2/", always(reply or b""))
        url = server.url if reply else f"https://127.0.0.1:{free_port()}"
        return [str(check_endpoint(url, authority.ca)).replace(url, MIRROR_URL)]


def test_good_mirror_listener(tmp_path: Path) -> None:
    assert endpoint_lines(tmp_path, PEERD) == good_lines("mirror door")


@pytest.mark.parametrize("fault", ENDPOINTS)
def test_fault_of_the_mirror_listener(tmp_path: Path, fault: str) -> None:
    assert endpoint_lines(tmp_path, ENDPOINTS[fault]) == GOLDEN[fault]


# The node and its members


@pytest.fixture(scope="module")
def status(tmp_path_factory: pytest.TempPathFactory) -> Status:
    """A real node's status, as if it were one of three members and had no findings."""
    with local_node(tmp_path_factory.mktemp("node")) as node:
        status = Status.model_validate_json(node.ask("/api/v1/status").body)
    status = changed(status, node={"state": "ready", "version": "1.0.0", "membership": "serf"}, members={"alive": 3})
    return status.model_copy(update={"cache": CACHE, "report": Report(nodes=1, findings=[], unknown=[], remedy=None)})


def changed(status: Status, **sections: dict[str, object]) -> Status:
    updated = {name: getattr(status, name).model_copy(update=fields) for name, fields in sections.items()}
    return status.model_copy(update=updated)


NODE_FAULTS: dict[str, dict[str, dict[str, object]]] = {
    "the node starts": {"node": {"state": "starting"}},
    "the node has no peers": {"node": {"membership": "alone"}, "members": {"alive": 1}},
    "there are no other members": {"members": {"alive": 1}},
    "there are no other members, and Serf is not used": {"node": {"membership": "dns"}, "members": {"alive": 1}},
    "a member has failed": {"members": {"failed": 1}},
}


def test_good_node(status: Status) -> None:
    assert lines_of([check_node(URL, status)]) == good_lines("node")


@pytest.mark.parametrize("fault", NODE_FAULTS)
def test_fault_of_the_node(status: Status, fault: str) -> None:
    assert lines_of([check_node(URL, changed(status, **NODE_FAULTS[fault]))]) == GOLDEN[fault]


def with_unreachable(member: int, error: str) -> tuple[ListenerFacts, ...]:
    return tuple(replace(one, error=error) if index == member else one for index, one in enumerate(LISTENERS))


def with_distrusted_members(reason: str) -> tuple[ListenerFacts, ...]:
    others = [
        ListenerFacts(f"node-{name}", False, "peer", f"10.0.0.{number}:5001", tls_fault=reason)
        for number, name in ((3, "c"), (4, "d"))
    ]
    return (*LISTENERS, *others)


LISTENER_FAULTS = {
    "a peer's port is closed": with_unreachable(2, "timed out"),
    "its own gossip port is not at the advertised address": with_unreachable(1, "Connection refused"),
    "a peer's connection stalls": (
        *LISTENERS[:2],
        replace(LISTENERS[2], error="timed out", is_open=True),
        LISTENERS[3],
    ),
    "this node reaches no other": (
        *with_unreachable(2, "timed out"),
        ListenerFacts("node-c", False, "peer", "10.0.0.3:5001", "timed out"),
    ),
    "members of another CA": with_distrusted_members("its certificate was issued by another CA"),
}


def test_good_listeners() -> None:
    assert lines_of(check_listeners(LISTENERS)) == good_lines("peer port", "gossip port")


@pytest.mark.parametrize("fault", LISTENER_FAULTS)
def test_fault_of_a_listener(fault: str) -> None:
    assert problems_in(check_listeners(LISTENER_FAULTS[fault])) == GOLDEN[fault]


# The clock and the disk

UNSYNCHRONISED = "the clock is not synchronised"
UNWRITABLE = "the cache's folder is not writable"
DISK_FAULTS = {
    "the disk is full": {"free_bytes": 10 << 20},
    "the disk is fuller than --cache-min-free": {"min_free_bytes": 60 << 30},
    "--cache-min-free limits the cache": {"min_free_bytes": 48 << 30},
    "the cache cannot grow": {"free_bytes": 5 << 30},
}


@pytest.mark.parametrize(("state", "expected"), [(0, good_lines("clock")), (5, GOLDEN[UNSYNCHRONISED])])
def test_clock(monkeypatch: pytest.MonkeyPatch, state: int, expected: list[str]) -> None:
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(adjtimex=lambda _timex: state))
    assert lines_of([check_clock(NOW)]) == expected


def disk_lines(folder: Path, cache: Cache | None) -> list[str]:
    """The finding about a cache in `folder`, as if that were /var/lib."""
    settings = load_settings({"cache_dir": folder / "peerd"}, {})
    cache = cache and cache.model_copy(update={"dir": str(settings.cache_dir)})
    return [str(disk.check_disk(settings, cache)).replace(str(folder), "/var/lib")]


def test_good_disk(tmp_path: Path) -> None:
    assert disk_lines(tmp_path, CACHE) == good_lines("disk")


@pytest.mark.parametrize("fault", DISK_FAULTS)
def test_fault_of_the_disk(tmp_path: Path, fault: str) -> None:
    assert disk_lines(tmp_path, CACHE.model_copy(update=DISK_FAULTS[fault])) == GOLDEN[fault]


def test_unwritable_folder_of_a_stopped_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        os, "access", lambda path, mode: mode != os.W_OK and Path(path).exists()
    )  # Root can write to any folder.
    assert disk_lines(tmp_path, None) == GOLDEN[UNWRITABLE]


def test_golden_file_has_no_unused_texts() -> None:
    faults = {*MIRRORING_FAULTS, *ENDPOINTS, *NODE_FAULTS, *LISTENER_FAULTS, *DISK_FAULTS}
    assert set(GOLDEN) == {*faults, UNSYNCHRONISED, UNWRITABLE, "no problems"}


# All checks together


@dataclass(frozen=True)
class Doctor:
    """Examines a machine without containerd. `server` plays its node. overlaybd has its own tests."""

    folder: Path
    server: Origin

    def findings(self, status: Status, *members: Member, **options: object) -> list[Finding]:
        self.server.at("/v2/", always(PEERD))
        documents = {"status": status, "members": MemberList(members=list(members), not_joined=[])}
        for name, document in documents.items():
            self.server.at(f"/api/v1/{name}", file(document.model_dump_json().encode()))
        return self.findings_at(self.server.url, **options)

    def findings_at(self, url: str, **options: object) -> list[Finding]:
        paths = {name: self.folder / name for name in ("hosts_dir", "containerd_config", "containerd_socket")}
        settings = load_settings({"cache_dir": self.folder, **paths, **options}, {})
        findings = examine(settings, NodeClient(url), self.folder / "overlaybd.json", NOW).findings
        return [one for one in findings if one.subject != "overlaybd"]

    def disk_lines(self, status: Status, cache: dict[str, int], reported: list[Finding]) -> list[str]:
        """The lines about the disk, if the node has this cache and reports these findings itself."""
        status = changed(status, cache=cache, report={"findings": [one.to_api([]) for one in reported]})
        return lines_of(one for one in self.findings(status) if one.subject == "disk")


@pytest.fixture
def doctor(tmp_path: Path, origin: Origin) -> Doctor:
    return Doctor(tmp_path, origin)


def test_order_of_the_findings(doctor: Doctor, status: Status) -> None:
    addresses = dict.fromkeys(("peer_address", "gossip_address"), doctor.server.netloc)
    unknown = dict.fromkeys(("zone", "version", "round_trip_seconds"))
    member = Member(name="node-a", state="alive", me=True, keys=0, **addresses, **unknown)
    (empty := doctor.folder / "empty.pem").touch()
    tls = dict.fromkeys(("tls_ca", "tls_cert", "tls_key"), empty)
    findings = doctor.findings(status, member, hosts="ghcr.io", **tls)
    assert [one.subject for one in findings] == [
        line.removeprefix("ok").strip().partition(":")[0] for line in GOLDEN["no problems"]
    ]


def test_node_without_mirrors_and_peers_has_fewer_findings(doctor: Doctor, status: Status) -> None:
    assert [one.subject for one in doctor.findings(status)] == ["containerd", "mirrors", "node", "clock", "disk"]


def test_stopped_node_is_a_failure(doctor: Doctor) -> None:
    url = f"http://127.0.0.1:{free_port()}"
    (line,) = lines_of(one for one in doctor.findings_at(url) if one.subject == "node")
    assert line.startswith(f"failed   node: nothing listens at {url}: start a node")


def test_fault_that_the_node_reports_too_is_shown_once(doctor: Doctor, status: Status) -> None:
    lines = doctor.disk_lines(status, {"free_bytes": 10 << 20}, [disk.space_fault(0, 0, 1), disk.REFUSES_CHUNKS])
    assert lines == [*GOLDEN["the disk is full"], str(disk.REFUSES_CHUNKS)]


def test_small_disk_is_shown_once(doctor: Doctor, status: Status) -> None:
    (line,) = doctor.disk_lines(status, {"free_bytes": 5 << 30}, [disk.size_fault(6 << 30, 0, 10 << 30)])
    assert "cannot grow beyond" in line


@pytest.mark.parametrize(
    ("version", "has_igzip", "advice"), [("2.0.0", False, [Severity.OK]), ("2.0.0", True, []), ("1.7.12", False, [])]
)
def test_igzip_is_advised_without_a_warning(
    doctor: Doctor,
    status: Status,
    monkeypatch: pytest.MonkeyPatch,
    version: str,
    has_igzip: bool,
    advice: list[Severity],
) -> None:
    mirroring = replace(MIRRORING, containerd=ContainerdFacts(SOCKET, version), mirrors=())
    monkeypatch.setattr(checks, "observe_mirroring", lambda *_: mirroring)
    monkeypatch.setenv("PATH", str(doctor.folder))
    if has_igzip:
        (doctor.folder / "igzip").touch(mode=0o755)
    assert [one.verdict for one in doctor.findings(status) if "igzip" in one.seen] == advice
