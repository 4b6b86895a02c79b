"""The exact output of `peerd doctor` for a node without problems, and for each fault."""

import datetime as dt
from dataclasses import replace
from pathlib import Path

import pytest

from app.containerd.config import ContainerdConfig, plugin_section
from app.doctor.checks import (
    CertificateFacts,
    ClockFacts,
    DiskFacts,
    EndpointFacts,
    ListenerFacts,
    NodeFacts,
    Observations,
    examine,
)
from app.doctor.mirroring import ConfigFacts, ContainerdFacts, MirrorFileFacts

NOW = dt.datetime(2026, 3, 1, 12, 0, tzinfo=dt.UTC)
CERTS_D = Path("/etc/containerd/certs.d")
URL = "http://127.0.0.1:30000"
SOCKET = Path("/run/containerd/containerd.sock")
CONFIG = ConfigFacts(Path("/etc/containerd/config.toml"), ContainerdConfig(2, (CERTS_D,)), CERTS_D)
MIRROR = MirrorFileFacts("ghcr.io", CERTS_D / "ghcr.io/hosts.toml", (URL, "https://ghcr.io"))
NODE = NodeFacts(URL, "ready", "1.0.0", "serf", alive=3)
CERTIFICATE = CertificateFacts(
    Path("/etc/peerd/node-a.crt"),
    "node-a.peerd",
    ("node-a.peerd",),
    is_trusted=True,
    matches_key=True,
    valid_from=NOW - dt.timedelta(days=30),
    valid_until=NOW + dt.timedelta(days=300),
)
DISK = DiskFacts(Path("/var/lib/peerd"), free_bytes=50 << 30, used_bytes=4 << 30, quota_bytes=10 << 30)
GOOD = Observations(
    containerd=ContainerdFacts(SOCKET, "1.7.12"),
    config=CONFIG,
    mirrors=(MIRROR,),
    mirror_url=URL,
    endpoint=EndpointFacts(URL),
    node=NODE,
    listeners=(
        ListenerFacts("node-a", True, "peer", "10.0.0.1:5001"),
        ListenerFacts("node-a", True, "gossip", "10.0.0.1:5002"),
        ListenerFacts("node-b", False, "peer", "10.0.0.2:5001"),
        ListenerFacts("node-b", False, "gossip", "10.0.0.2:5002"),
    ),
    certificate=CERTIFICATE,
    clock=ClockFacts(NOW, True),
    disk=DISK,
)


def read_golden() -> dict[str, list[str]]:
    """The lines in golden.txt, by heading."""
    sections = (Path(__file__).parent / "golden.txt").read_text().split("\n## ")[1:]
    return {section.splitlines()[0]: section.rstrip("\n").splitlines()[1:] for section in sections}


GOLDEN = read_golden()


def report(facts: Observations) -> str:
    return "".join(f"{finding}\n" for finding in examine(facts))


def test_good_node_has_only_ok_findings() -> None:
    assert report(GOOD).splitlines() == GOLDEN["no problems"]


def test_node_without_peers_gets_a_warning() -> None:
    facts = replace(
        GOOD, mirrors=(), endpoint=None, listeners=(), certificate=None, node=replace(NODE, membership="alone", alive=1)
    )
    assert report(facts).splitlines() == GOLDEN["no mirrors and no peers"]


def config(**changes: object) -> ConfigFacts:
    return replace(CONFIG, config=replace(CONFIG.config, **changes))


def with_unreachable(member: int, error: str) -> tuple[ListenerFacts, ...]:
    return tuple(replace(one, error=error) if index == member else one for index, one in enumerate(GOOD.listeners))


def with_distrusted_members(reason: str) -> tuple[ListenerFacts, ...]:
    others = [
        ListenerFacts(f"node-{name}", False, "peer", f"10.0.0.{number}:5001", tls_fault=reason)
        for number, name in ((3, "c"), (4, "d"))
    ]
    return (*GOOD.listeners, *others)


FAULTS: dict[str, dict[str, object]] = {
    "containerd does not run": {"containerd": ContainerdFacts(SOCKET, None, "no such socket")},
    "containerd does not run, and no registry is mirrored": {
        "containerd": ContainerdFacts(SOCKET, None, "no such socket"),
        "mirrors": (),
        "endpoint": None,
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
    "the configuration is newer than containerd's process": {"config": replace(CONFIG, is_newer=True)},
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
    "peerd is not the first host": {"mirrors": (replace(MIRROR, hosts=("https://cache", URL)),)},
    "an entry hides a later folder": {"mirrors": (replace(MIRROR, hidden=("/etc/docker/certs.d/ghcr.io/ca.crt",)),)},
    "a mirror file that is not TOML": {"mirrors": (replace(MIRROR, hosts=None, error="hosts.toml is not TOML"),)},
    "nothing listens at the mirror's URL": {"endpoint": EndpointFacts(URL, "Connection refused")},
    "another program listens at the mirror's URL": {
        "endpoint": EndpointFacts(URL, other_program="it answers like a registry")
    },
    "the node is down": {
        "node": NodeFacts(URL, error="nothing listens at http://127.0.0.1:30000: start a node"),
        "listeners": (),
    },
    "the node starts": {"node": replace(NODE, state="starting")},
    "there are no other members": {"node": replace(NODE, alive=1)},
    "there are no other members, and Serf is not used": {"node": replace(NODE, alive=1, membership="dns")},
    "a member has failed": {"node": replace(NODE, failed=1)},
    "a peer's port is closed": {"listeners": with_unreachable(2, "timed out")},
    "its own gossip port is not at the advertised address": {"listeners": with_unreachable(1, "Connection refused")},
    "members of another CA": {"listeners": with_distrusted_members("its certificate was issued by another CA")},
    "the certificate cannot be read": {
        "certificate": CertificateFacts(Path("/etc/peerd/node-a.crt"), "node-a.peerd", error="Permission denied")
    },
    "the key of another certificate": {"certificate": replace(CERTIFICATE, matches_key=False)},
    "the certificate of another CA": {"certificate": replace(CERTIFICATE, is_trusted=False)},
    "the certificate of another node": {"certificate": replace(CERTIFICATE, names=("node-b.peerd",))},
    "the certificate has expired": {"certificate": replace(CERTIFICATE, valid_until=NOW)},
    "the certificate expires soon": {"certificate": replace(CERTIFICATE, valid_until=NOW + dt.timedelta(days=3))},
    "the certificate is not valid yet": {"certificate": replace(CERTIFICATE, valid_from=NOW + dt.timedelta(days=1))},
    "the clock is not synchronised": {"clock": ClockFacts(NOW, False)},
    "the disk is full": {"disk": replace(DISK, free_bytes=10 << 20)},
    "the disk is fuller than --cache-min-free": {"disk": replace(DISK, min_free_bytes=60 << 30)},
    "--cache-min-free limits the cache": {"disk": replace(DISK, min_free_bytes=48 << 30)},
    "the cache cannot grow": {"disk": replace(DISK, free_bytes=5 << 30)},
    "the cache's folder is not writable": {
        "disk": DiskFacts(Path("/var/lib/peerd"), error="/var/lib cannot be written to by this user")
    },
}


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_has_the_expected_finding(fault: str) -> None:
    good = set(report(GOOD).splitlines())
    lines = report(replace(GOOD, **FAULTS[fault])).splitlines()
    assert [line for line in lines if line not in good] == GOLDEN[fault]


def test_golden_file_has_no_unused_texts() -> None:
    assert set(GOLDEN) == {*FAULTS, "no problems", "no mirrors and no peers"}
