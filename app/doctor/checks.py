"""The checks that the command `peerd doctor` runs.

A check reports a problem as a finding instead of raising it, so that the other checks still run. Requests have
timeouts.
"""

import ctypes
import datetime as dt
import shutil
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from app.api.models import Status
from app.api_client import api
from app.api_client.node import NodeClient, NodeUnreachable, NotPeerd, fault_text, recognise, system_error
from app.containerd.mirrors import ca_file
from app.doctor.certificate import check_certificate
from app.doctor.disk import check_disk
from app.doctor.finding import Finding, Severity, counted, failed, ok, warning
from app.doctor.helm_advice import HelmRelease, worded
from app.doctor.mirroring import advise_igzip, check_logins, examine_mirroring, observe_mirroring
from app.doctor.overlaybd import check_overlaybd
from app.errors import PeerdError
from app.http1 import Connection, NotHttp, TlsHangUp, ask
from app.peer_rpc.calls import LOAD
from app.server.certificates import Certificates
from app.server.rejections import reason_of
from app.settings import Address, Settings, TlsFiles
from peerd_gossip.transport.tls import fault_of

_RESPONSE_SECONDS = 5.0
# How many members are contacted. This is enough to find a closed port, without connecting to a thousand members.
_MEMBERS_MAX = 32
# adjtimex(2): what it returns when the clock is not synchronised.
_TIME_ERROR = 5
_GOSSIP_ALPN = "h2"


@dataclass(frozen=True, slots=True)
class Examination:
    """The result of `peerd doctor`.

    Attributes:
        findings: the findings of the checks, followed by any further findings that the running node reports.
        remedy: the options or Helm values that the running node suggests, or None if it suggests none.
    """

    findings: list[Finding]
    remedy: str | None


def examine(
    settings: Settings, node: NodeClient, overlaybd_config: Path, now: dt.datetime, release: HelmRelease | None = None
) -> Examination:
    """Run all checks, and add the findings of the running node.

    This blocks for seconds if containerd, the node or a peer does not respond.
    """
    try:
        recognise(node)
        status = api.status(node)
        about_node = check_node(node.url, status)
    except PeerdError as error:
        status = None
        about_node = failed("node", str(error), None)
    findings = [worded(one, release) for one in _checks(settings, node, status, about_node, overlaybd_config, now)]
    if status is None:
        return Examination(findings, None)
    observed = [Finding.of_api(one) for one in status.report.findings]
    checked = {_gist(one) for one in findings}
    return Examination([*findings, *(one for one in observed if _gist(one) not in checked)], status.report.remedy)


def _gist(finding: Finding) -> tuple[str, Severity, str]:
    """Return the fields by which a check's finding and the running node's finding are recognised as the same fault.

    The advice is compared if there is one, and otherwise the description (`seen`). Descriptions of the same fault can
    differ, because only the check adds figures such as the free disk space.
    """
    return finding.subject, finding.verdict, finding.advice or finding.seen


def _checks(
    settings: Settings,
    node: NodeClient,
    status: Status | None,
    about_node: Finding,
    overlaybd_config: Path,
    now: dt.datetime,
) -> Iterator[Finding]:
    """Run the checks, and yield their findings in the order in which an operator should deal with them."""
    listener = settings.http_addr
    if status:
        # The running node may have been started with other options than this command.
        listener = Address.parse(status.node.doors.http)
    url = f"https://{listener.mirror_listener}"
    mirroring = observe_mirroring(settings, url)
    for findings in examine_mirroring(mirroring).values():
        yield from findings
    yield from check_logins(mirroring)
    if mirroring.mirrors:
        yield check_endpoint(url, ca_file(mirroring.config.mirror_folder, listener.mirror_listener.host))
    if overlaybd := check_overlaybd(overlaybd_config, listener, (socket.gethostname(), settings.advertise_host)):
        yield overlaybd
    yield about_node
    if status:
        yield from check_listeners(observe_listeners(node, settings.tls))
    if settings.tls:
        yield check_certificate(settings.tls, settings.node_name, now)
    yield check_clock(now)
    yield check_disk(settings, status.cache if status else None)
    yield from advise_igzip(mirroring.containerd, is_installed=shutil.which("igzip") is not None)


def check_endpoint(url: str, ca: Path) -> Finding:
    """Check that peerd responds at `url` with a certificate from `ca`. `hosts.toml` gives both to containerd."""
    try:
        recognise(NodeClient(url, silence_seconds=_RESPONSE_SECONDS, ca=ca))
    except OSError as error:
        return failed(
            "mirror door",
            f"{ca} is unusable ({fault_text(error)}), and containerd fails every pull whose hosts.toml names it",
            "run `peerd hosts install` with peerd's options, or restore the files with `peerd hosts restore`",
        )
    except NotPeerd as error:
        return failed(
            "mirror door",
            f"{url} is not peerd: {error.found}, and containerd asks it first",
            "start peerd with another --http-addr and run `peerd hosts install` with peerd's options, or run `peerd hosts restore`",
        )
    except NodeUnreachable as error:
        if isinstance(system_error(error), ssl.SSLError):
            return failed(
                "mirror door",
                f"{url} does not present the certificate in {ca}, so containerd pulls without peerd",
                f"stop any other program at that address, and start peerd as a user that can read the key in {ca.parent}",
            )
        return failed(
            "mirror door",
            f"{url} does not respond ({fault_text(error.__cause__ or error)}), and each pull waits for it first",
            "start peerd with this --http-addr, or restore the files with `peerd hosts restore`",
        )
    return ok("mirror door", f"{url} responds")


def check_node(url: str, status: Status) -> Finding:
    """Check that the node is ready, that it knows other nodes, and that none of them has failed."""
    summary = f"{url} is {status.node.state}, peerd {status.node.version}"
    if status.node.state != "ready":
        return warning("node", summary, "wait; if this does not change, check its log")
    if status.node.membership == "alone":
        return warning(
            "node",
            f"{summary}, without other nodes",
            "to share with others, set --tls-ca, --tls-cert, --tls-key and --join",
        )
    members = f"{summary}; {counted(status.members.alive, 'member')} alive, {status.members.failed} failed"
    if status.members.alive <= 1:
        others = "other members" if status.node.membership == "serf" else "the --gossip-addr of other members"
        return warning(
            "node",
            members,
            f"check that --join names {others}, that their gossip ports can be reached, and the log for certificate errors",
        )
    if status.members.failed:
        return warning("node", members, "find the node in `peerd status`, and check whether peerd is running there")
    return ok("node", members)


@dataclass(frozen=True, slots=True)
class ListenerFacts:
    """The result of connecting from this node to one listener of a cluster member.

    Attributes:
        listener: `peer` or `gossip`.
        error: why the listener did not respond, or None if it did.
        is_open: whether the listener accepted the TCP connection, even if it did not respond afterwards.
        tls_fault: why TLS with the member fails, such as "it refuses this node's certificate", or None if no TLS fault
            was found.
    """

    member: str
    is_this_node: bool
    listener: str
    address: str
    error: str | None = None
    is_open: bool = False
    tls_fault: str | None = None


def observe_listeners(node: NodeClient, files: TlsFiles | None) -> tuple[ListenerFacts, ...]:
    """Connect to the listeners of up to `_MEMBERS_MAX` live members with this node's certificate.

    Return the result for each listener. Return an empty tuple if the request for the member list fails.
    """
    try:
        members = api.members(node).members
    except PeerdError:
        return ()
    alive = [member for member in members if member.state == "alive"][:_MEMBERS_MAX]
    listeners = [
        ListenerFacts(member.name, member.me, listener, address)
        for member in alive
        for listener, address in (("peer", member.peer_address), ("gossip", member.gossip_address))
        if address
    ]
    tls = None
    if files is not None:
        with suppress(OSError, ValueError):  # Unusable certificates have a separate finding.
            tls = Certificates(files).client()
            tls.set_alpn_protocols([_GOSSIP_ALPN])  # The peer listener ignores this.
    with ThreadPoolExecutor(16) as threads:
        return tuple(threads.map(partial(_check_listener, tls), listeners))


def _check_listener(tls: ssl.SSLContext | None, listener: ListenerFacts) -> ListenerFacts:
    address = Address.parse(listener.address)
    try:
        with socket.create_connection((address.host, address.port), timeout=_RESPONSE_SECONDS) as connection:
            listener = replace(listener, is_open=True)
            found = _tls_fault(connection, tls, listener.member) if tls is not None else None
            return replace(listener, tls_fault=found)
    except OSError as error:
        return replace(listener, error=fault_text(error))


def _tls_fault(connected: socket.socket, tls: ssl.SSLContext, member: str) -> str | None:
    """Return why TLS with `member` fails, such as "it refuses this node's certificate", or None if it works.

    Raises OSError if the member does not respond in time.
    """
    with closing(Connection(connected)) as connection:
        try:
            connection.start_tls(tls, f"{member}.peerd")
            connection.in_thread(connection.shake_hands, _RESPONSE_SECONDS)
        except ssl.SSLCertVerificationError as error:
            return f"its certificate {fault_of(error.verify_message)}"
        except (ssl.SSLError, TlsHangUp) as error:
            return f"the TLS handshake fails ({reason_of(error) or 'it closes the connection'})"
        # With TLS 1.3, the handshake ends here before the member has checked this node's certificate. Only a response
        # shows that it was accepted.
        try:
            if connection.tls is not None and connection.tls.selected_alpn_protocol() == _GOSSIP_ALPN:
                # An HTTP/2 server sends the first frame.
                is_accepted = bool(connection.in_thread(lambda: connection.receive(1), _RESPONSE_SECONDS))
            else:
                response = ask(connection, "GET", LOAD.path, {"Host": member}, silence_seconds=_RESPONSE_SECONDS)
                is_accepted = response.status != 403
        except (ssl.SSLError, ConnectionError, NotHttp) as error:
            reason = reason_of(error)
            return f"it refuses this node's certificate{f' ({reason})' if reason else ''}"
    return None if is_accepted else "it refuses this node's certificate"


def check_listeners(listeners: tuple[ListenerFacts, ...]) -> Iterator[Finding]:
    """Yield findings on whether the members' listeners could be reached, and whether TLS with them worked.

    This node's own listeners are checked, too, at the address that it advertises.
    """
    for listener in ("peer", "gossip"):
        facts = [one for one in listeners if one.listener == listener]
        subject = f"{listener} port"
        yield from _unreachable_listeners(subject, facts)
        yield from _untrusting_listeners(subject, facts)
        if facts and all(one.error is None and one.tls_fault is None for one in facts):
            yield ok(
                subject, "1 member responds" if len(facts) == 1 else f"{len(facts)} of {len(facts)} members respond"
            )


def _unreachable_listeners(subject: str, facts: list[ListenerFacts]) -> Iterator[Finding]:
    others = [one for one in facts if not one.is_this_node]
    failures = [one for one in facts if one.error is not None]
    if len(others) > 1 and all(one.error is not None for one in others):
        failures = [one for one in failures if one.is_this_node]
        seen = f"this node reaches none of {len(others)} other members; {_failure(others[0])}"
        yield failed(subject, seen, _remedy(others[0]))
    for one in failures:
        yield failed(subject, _failure(one), _remedy(one))


def _failure(listener: ListenerFacts) -> str:
    what = "accepts a connection, but stalls" if listener.is_open else "does not respond"
    return f"{_owner(listener)} {what} at {listener.address} ({listener.error})"


def _remedy(listener: ListenerFacts) -> str:
    if listener.is_open:
        return "check the load of both nodes, and that the network drops no large packets (MTU)"
    if listener.is_this_node:
        return "check that members can reach the address in --advertise-host"
    return f"open TCP port {listener.address.rpartition(':')[2]} between nodes"


def _untrusting_listeners(subject: str, facts: list[ListenerFacts]) -> Iterator[Finding]:
    """Yield one finding for each distinct TLS fault, because one wrong CA can affect many members."""
    for tls_fault in dict.fromkeys(one.tls_fault for one in facts if one.tls_fault is not None):
        members = [f"{_owner(one)} at {one.address}" for one in facts if one.tls_fault == tls_fault]
        yield failed(
            subject,
            f"{', '.join(members)}: {tls_fault}",
            "issue new certificates with `peerd certs issue`, from the CA that all members have in --tls-ca",
        )


def _owner(listener: ListenerFacts) -> str:
    return "this node" if listener.is_this_node else listener.member


def check_clock(now: dt.datetime) -> Finding:
    """Check that the clock is synchronised, because the validity of certificates and tokens depends on it."""
    summary = f"{now:%Y-%m-%d %H:%M:%S} UTC"
    # struct timex has 208 bytes on 64-bit Linux. With zeros in it, `modes` requests no change.
    timex = ctypes.create_string_buffer(512)
    state = ctypes.CDLL(None, use_errno=True).adjtimex(timex)
    if state < 0:
        return ok("clock", f"{summary}; the kernel does not report whether it is synchronised")
    if state == _TIME_ERROR:
        return warning("clock", f"{summary}, not synchronised", "run chrony or systemd-timesyncd")
    return ok("clock", f"{summary}, synchronised")
