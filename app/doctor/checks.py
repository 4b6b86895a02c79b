"""The facts about a node, and the checks that turn them into findings. Pure: no check does any I/O."""

import datetime as dt
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from app.containerd.store.inventory import Unmirrored
from app.doctor.finding import Finding, Severity, failed, ok, warning
from app.doctor.mirroring import MirroringFacts, check_logins, examine_mirroring
from app.doctor.overlaybd import OverlaybdFacts, check_overlaybd
from app.settings.values import MirroredRegistry

_CERTIFICATE_DAYS_MIN = 14
# With less free space, a disk that other programs also write to is practically full.
_FREE_BYTES_MIN = 1 << 30


@dataclass(frozen=True, slots=True)
class EndpointFacts:
    """Whether peerd answers at the URL in the mirror files.

    `other_program` describes another program there, as a clause.
    """

    url: str
    error: str | None = None
    other_program: str | None = None


@dataclass(frozen=True, slots=True)
class ListenerFacts:
    """Whether a member's listener can be reached from here. `listener` is `peer` or `gossip`.

    `tls_fault` says what is wrong between the member's certificate and this node's, as a clause about the member.
    """

    member: str
    is_this_node: bool
    listener: str
    address: str
    error: str | None = None
    tls_fault: str | None = None


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The node at `--node`, and its members by state."""

    url: str
    state: str | None = None
    version: str | None = None
    membership: str | None = None
    alive: int = 0
    failed: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class CertificateFacts:
    """This node's certificate.

    Attributes:
        file: of `--tls-cert`.
        wanted_name: the name that other nodes expect in it.
        names: the names that it contains.
        is_trusted: whether it is signed by the CA of `--tls-ca`.
        matches_key: whether `--tls-key` is its key.
        valid_from, valid_until: when it is valid.
    """

    file: Path
    wanted_name: str
    names: tuple[str, ...] = ()
    is_trusted: bool = False
    matches_key: bool = False
    valid_from: dt.datetime | None = None
    valid_until: dt.datetime | None = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class ClockFacts:
    """This machine's clock. `synchronised` is None if the kernel does not report it."""

    now: dt.datetime
    synchronised: bool | None


@dataclass(frozen=True, slots=True)
class DiskFacts:
    """The disk of the cache folder: its free bytes, the cache's current and maximum size, and what it leaves free."""

    folder: Path
    free_bytes: int = 0
    used_bytes: int = 0
    quota_bytes: int = 0
    min_free_bytes: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Observations(MirroringFacts):
    """All facts. `certificate` is None for a node without TLS, `endpoint` if no registry is mirrored."""

    endpoint: EndpointFacts | None
    node: NodeFacts
    listeners: tuple[ListenerFacts, ...]
    certificate: CertificateFacts | None
    clock: ClockFacts
    disk: DiskFacts
    overlaybd: OverlaybdFacts | None = None
    unmirrored: str | None = None


def examine(facts: Observations) -> list[Finding]:
    """All findings, in the order in which an operator should deal with them."""
    return [
        *(finding for findings in examine_mirroring(facts).values() for finding in findings),
        *check_logins(facts),
        *([Finding("other registries", Severity.WARNING, facts.unmirrored)] if facts.unmirrored else []),
        *([check_endpoint(facts.endpoint)] if facts.endpoint else []),
        *([check_overlaybd(facts.overlaybd)] if facts.overlaybd else []),
        check_node(facts.node),
        *check_listeners(facts.listeners),
        *([check_certificate(facts.certificate, facts.clock.now)] if facts.certificate else []),
        check_clock(facts.clock),
        check_disk(facts.disk),
    ]


def unmirrored_text(found: Sequence[Unmirrored], hosts: Sequence[MirroredRegistry]) -> str | None:
    """Which pulls bypass a node, and the whole value that mirrors them too: a list replaces the chart's default."""
    if not found:
        return None
    pulls = ", ".join(f"{one.registry} ({_counted(one.images, 'image')}, {_size(one.size_bytes)})" for one in found)
    value = " ".join([*(str(one).removeprefix("https://") for one in hosts), *(one.registry for one in found)])
    return f'pulls from {pulls} bypass peerd; to share them, set peerd.hosts (without the chart: --hosts) to "{value}"'


def check_endpoint(facts: EndpointFacts) -> Finding:
    """Whether peerd answers at the URL in the mirror files."""
    if facts.other_program is not None:
        return failed(
            "mirror door",
            f"{facts.url} is not peerd: {facts.other_program}, and containerd asks it first",
            "start peerd with another --http-addr and run `peerd hosts install` with it, or run `peerd hosts restore`",
        )
    if facts.error is not None:
        return failed(
            "mirror door",
            f"{facts.url} does not answer ({facts.error}), and each pull waits for it first",
            "start peerd with this --http-addr, or restore the files with `peerd hosts restore`",
        )
    return ok("mirror door", f"{facts.url} answers")


def check_node(facts: NodeFacts) -> Finding:
    """Whether the node runs, and knows other nodes."""
    if facts.error is not None:
        return failed("node", facts.error, None)
    summary = f"{facts.url} is {facts.state}, peerd {facts.version}"
    if facts.state != "ready":
        return warning("node", summary, "wait; if this does not change, check its log")
    if facts.membership == "alone":
        return warning(
            "node",
            f"{summary}, without other nodes",
            "to share with others, set --tls-ca, --tls-cert, --tls-key and --join",
        )
    members = f"{summary}; {_counted(facts.alive, 'member')} alive, {facts.failed} failed"
    if facts.alive <= 1:
        others = "other members" if facts.membership == "serf" else "the --gossip-addr of other members"
        return warning(
            "node",
            members,
            f"check that --join names {others}, that their gossip ports can be reached, and the log for certificate errors",
        )
    if facts.failed:
        return warning("node", members, "`peerd status` names it; check whether that node runs")
    return ok("node", members)


def check_listeners(listeners: tuple[ListenerFacts, ...]) -> Iterator[Finding]:
    """Whether members' listeners can be reached and trust this node.

    This node's own listeners are checked, too, at the address that it advertises.
    """
    for listener in ("peer", "gossip"):
        facts = [one for one in listeners if one.listener == listener]
        subject = f"{listener} port"
        for one in [one for one in facts if one.error is not None]:
            yield failed(
                subject,
                f"{'this node' if one.is_this_node else one.member} does not answer at {one.address} ({one.error})",
                "check that members can reach the address in --advertise-host"
                if one.is_this_node
                else f"open TCP port {one.address.rpartition(':')[2]} between nodes",
            )
        # One wrong CA can be the cause for many members.
        for tls_fault in dict.fromkeys(one.tls_fault for one in facts if one.tls_fault is not None):
            members = [
                f"{'this node' if one.is_this_node else one.member} at {one.address}"
                for one in facts
                if one.tls_fault == tls_fault
            ]
            yield failed(
                subject,
                f"{', '.join(members)}: {tls_fault}",
                "issue new certificates with `peerd certs issue`, from the CA that all members have in --tls-ca",
            )
        if facts and all(one.error is None and one.tls_fault is None for one in facts):
            yield ok(subject, "1 member answers" if len(facts) == 1 else f"{len(facts)} of {len(facts)} members answer")


def check_certificate(facts: CertificateFacts, now: dt.datetime) -> Finding:
    """Whether other nodes accept the certificate, and for how long."""
    subject = "certificate"
    node = facts.wanted_name.removesuffix(".peerd")
    advice = f"issue a new one with `peerd certs issue --name {node}`"
    if facts.error is not None or facts.valid_from is None or facts.valid_until is None:
        return failed(subject, f"{facts.error}", "check --tls-ca, --tls-cert and --tls-key")
    if not facts.matches_key:
        return failed(subject, f"--tls-key is not the key of {facts.file}", "use the key that was issued with it")
    if not facts.is_trusted:
        return failed(subject, f"{facts.file} is not signed by the CA of --tls-ca", advice + " from the cluster's CA")
    if facts.wanted_name not in facts.names:
        names = ", ".join(facts.names) or "nobody"
        return failed(subject, f"{facts.file} is for {names}, and members expect {facts.wanted_name}", advice)
    if now >= facts.valid_until:
        return failed(subject, f"{facts.file} expired on {facts.valid_until:%Y-%m-%d}", advice)
    if now < facts.valid_from:
        return failed(subject, f"{facts.file} is valid from {facts.valid_from:%Y-%m-%d}", "set this machine's clock")
    days = (facts.valid_until - now).days
    if days < _CERTIFICATE_DAYS_MIN:
        return warning(
            subject, f"{facts.file} expires on {facts.valid_until:%Y-%m-%d}, in {_counted(days, 'day')}", advice
        )
    return ok(subject, f"{facts.file} for {facts.wanted_name}, until {facts.valid_until:%Y-%m-%d}")


def check_clock(facts: ClockFacts) -> Finding:
    """Whether the clock is synchronised, because the validity of certificates and tokens depends on it."""
    summary = f"{facts.now:%Y-%m-%d %H:%M:%S} UTC"
    if facts.synchronised is None:
        return ok("clock", f"{summary}; the kernel does not report whether it is synchronised")
    if not facts.synchronised:
        return warning("clock", f"{summary}, not synchronised", "run chrony or systemd-timesyncd")
    return ok("clock", f"{summary}, synchronised")


def check_disk(facts: DiskFacts) -> Finding:
    """Whether there is space for the cache to grow to its limit."""
    subject = "disk"
    if facts.error is not None:
        return failed(subject, facts.error, "set --cache-dir to a folder on a local disk that peerd can write to")
    used = f"{_size(facts.used_bytes)} of {_size(facts.quota_bytes)}"
    summary = f"{facts.folder} has {_size(facts.free_bytes)} free on its disk; the cache uses {used}"
    if facts.free_bytes < min(_FREE_BYTES_MIN, facts.quota_bytes):
        return failed(subject, summary, "free some space, or set a smaller --cache-size")
    room = facts.free_bytes + facts.used_bytes - facts.min_free_bytes
    if room >= facts.quota_bytes:
        return ok(subject, summary)
    if facts.min_free_bytes:
        summary += f" and leaves {_size(facts.min_free_bytes)} free"
    if room <= 0:
        advice = "free some space, or lower --cache-min-free: the cache keeps only what is being transferred"
    else:
        advice = f"free some space, or set a smaller --cache-size: the cache cannot grow beyond {_size(room)}"
    return warning(subject, summary, advice)


def _size(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
