"""Collects the facts: from this machine, its containerd, its files, and the node. Every request has a time limit."""

import ctypes
import datetime as dt
import os
import shutil
import socket
import ssl
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from app.api.models import Status
from app.calls.table import LOAD
from app.client import api
from app.client.node import Node, NodeUnreachable, NotPeerd, fault_text, recognise
from app.containerd.mirrors import mirror_url, node_url
from app.doctor.checks import (
    CertificateFacts,
    ClockFacts,
    DiskFacts,
    EndpointFacts,
    ListenerFacts,
    NodeFacts,
    Observations,
)
from app.doctor.observe_mirroring import nearest_existing, observe_mirroring
from app.doctor.overlaybd import USUAL_CONFIG, OverlaybdFacts
from app.doctor.pem import PemUnreadable, read_certificates, read_key
from app.errors import PeerdError
from app.http1 import Connection, NotHttp, TlsHangUp, ask
from app.server.certificates import Certificates
from app.server.rejections import reason_of
from app.settings import Address, Settings, TlsFiles
from peerd_gossip.transport.tls import fault_of

_ANSWER_SECONDS = 5.0
# Enough to find a closed port, without connecting to a thousand members.
_MEMBERS_MAX = 32
# adjtimex(2): what it returns when the clock is not synchronised.
_TIME_ERROR = 5
_GOSSIP_ALPN = "h2"


def observe(settings: Settings, node: Node, overlaybd_config: Path = USUAL_CONFIG) -> Observations:
    """Collect all facts. Takes seconds if something does not answer. Errors become facts, too."""
    node_facts, status = observe_node(node)
    url, listener = mirror_url(settings), settings.http_addr
    if status is not None:
        # The node may run with other options than these.
        listener = Address.parse(status.node.doors.http)
        url = node_url(listener.host, listener.port)
    mirroring = observe_mirroring(settings, url)
    return Observations(
        containerd=mirroring.containerd,
        config=mirroring.config,
        mirrors=mirroring.mirrors,
        mirror_url=url,
        unknown_passwords=mirroring.unknown_passwords,
        endpoint=observe_endpoint(url) if mirroring.mirrors else None,
        node=node_facts,
        listeners=observe_listeners(node, settings.tls) if status is not None else (),
        certificate=observe_certificate(settings.tls, settings.node_name) if settings.tls else None,
        clock=observe_clock(),
        disk=observe_disk(settings, status),
        overlaybd=observe_overlaybd(overlaybd_config, listener, settings.advertise_host),
        unmirrored=status.node.unmirrored if status else None,
    )


def observe_overlaybd(file: Path, listener: Address, advertise_host: str) -> OverlaybdFacts | None:
    """The configuration of overlaybd. None if the usual file does not exist, as on a machine without overlaybd."""
    try:
        return OverlaybdFacts(file, listener, file.read_bytes(), (socket.gethostname(), advertise_host))
    except OSError as error:
        is_absent = isinstance(error, FileNotFoundError) and file == USUAL_CONFIG
        return None if is_absent else OverlaybdFacts(file, listener, error=error.strerror)


def observe_endpoint(url: str) -> EndpointFacts:
    """Whether peerd answers at `url`."""
    try:
        recognise(Node(url, silence_seconds=_ANSWER_SECONDS))
    except NotPeerd as error:
        return EndpointFacts(url, other_program=error.found)
    except NodeUnreachable as error:
        return EndpointFacts(url, fault_text(error.__cause__ or error))
    return EndpointFacts(url)


def observe_node(node: Node) -> tuple[NodeFacts, Status | None]:
    """What the node reports about itself."""
    try:
        recognise(node)
        status = api.status(node)
    except PeerdError as error:
        return NodeFacts(node.url, error=str(error)), None
    counts = status.members
    facts = NodeFacts(
        node.url, status.node.state, status.node.version, status.node.membership, counts.alive, counts.failed
    )
    return facts, status


def observe_listeners(node: Node, files: TlsFiles | None) -> tuple[ListenerFacts, ...]:
    """Whether the listeners of live members can be reached from here, with this node's certificate."""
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
    with ThreadPoolExecutor(16) as threads:
        return tuple(threads.map(partial(_check_listener, _client_context(files)), listeners))


def _check_listener(tls: ssl.SSLContext | None, listener: ListenerFacts) -> ListenerFacts:
    address = Address.parse(listener.address)
    try:
        with socket.create_connection((address.host, address.port), timeout=_ANSWER_SECONDS) as connection:
            found = _tls_fault(connection, tls, listener.member, _ANSWER_SECONDS) if tls is not None else None
            return replace(listener, tls_fault=found)
    except OSError as error:
        return replace(listener, error=fault_text(error))


def _client_context(files: TlsFiles | None) -> ssl.SSLContext | None:
    """The TLS context for connections to members; None without usable certificates.

    Unusable certificates have a separate finding.
    """
    if files is None:
        return None
    try:
        context = Certificates(files).client()
    except (OSError, ValueError):
        return None
    context.set_alpn_protocols([_GOSSIP_ALPN])  # The peer listener ignores this.
    return context


def _tls_fault(connected: socket.socket, tls: ssl.SSLContext, member: str, seconds: float) -> str | None:
    """Why the two nodes do not trust each other, as a clause about the member; None if they do.

    Raises OSError if the member does not answer within `seconds`.
    """
    with closing(Connection(connected)) as connection:
        try:
            connection.start_tls(tls, f"{member}.peerd")
            connection.in_thread(connection.shake_hands, seconds)
        except ssl.SSLCertVerificationError as error:
            return f"its certificate {fault_of(error.verify_message)}"
        except (ssl.SSLError, TlsHangUp) as error:
            return f"it does not speak TLS as members do ({reason_of(error) or 'it hangs up'})"
        # With TLS 1.3, the handshake ends here before the member has checked this node's certificate. Only a response
        # shows that it was accepted.
        try:
            if connection.tls is not None and connection.tls.selected_alpn_protocol() == _GOSSIP_ALPN:
                # An HTTP/2 server sends the first frame.
                is_accepted = bool(connection.in_thread(lambda: connection.receive(1), seconds))
            else:
                is_accepted = ask(connection, "GET", LOAD.path, {"Host": member}, silence_seconds=seconds).status != 403
        except (ssl.SSLError, ConnectionError, NotHttp) as error:
            reason = reason_of(error)
            return f"it refuses this node's certificate{f' ({reason})' if reason else ''}"
    return None if is_accepted else "it refuses this node's certificate"


def observe_certificate(files: TlsFiles, node_name: str) -> CertificateFacts:
    """The content of this node's certificate, and whether the cluster's CA signed it."""
    expected_name = f"{node_name}.peerd"
    try:
        certificate = read_certificates(files.cert)[0]
        authorities, key = read_certificates(files.ca), read_key(files.key)
    except PemUnreadable as error:
        return CertificateFacts(files.cert, expected_name, error=str(error))
    try:
        alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = tuple(alternatives.get_values_for_type(x509.DNSName))
    except x509.ExtensionNotFound:
        names = ()
    return CertificateFacts(
        files.cert,
        expected_name,
        names,
        is_trusted=_signed_by_any(certificate, authorities),
        matches_key=key.public_key() == certificate.public_key(),
        valid_from=certificate.not_valid_before_utc,
        valid_until=certificate.not_valid_after_utc,
    )


def _signed_by_any(certificate: x509.Certificate, authorities: Iterable[x509.Certificate]) -> bool:
    for authority in authorities:
        try:
            certificate.verify_directly_issued_by(authority)
        except (InvalidSignature, ValueError, TypeError):
            continue
        return True
    return False


def observe_clock() -> ClockFacts:
    """The time, and whether the kernel considers the clock synchronised."""
    now = dt.datetime.now(dt.UTC)
    # struct timex has 208 bytes on 64-bit Linux. With zeros in it, `modes` requests no change.
    timex = ctypes.create_string_buffer(512)
    state = ctypes.CDLL(None, use_errno=True).adjtimex(timex)
    return ClockFacts(now, None if state < 0 else state != _TIME_ERROR)


def observe_disk(settings: Settings, status: Status | None) -> DiskFacts:
    """Disk space for the cache. A node that runs reports its own, because it may have other options and mounts."""
    cache = status.cache if status else None
    folder = Path(cache.dir) if cache and cache.dir else settings.cache_dir
    if cache is None:
        existing = nearest_existing(folder)
        if not os.access(existing, os.W_OK):
            return DiskFacts(folder, error=f"{existing} cannot be written to by this user")
        disk = shutil.disk_usage(existing)
        return DiskFacts(folder, disk.free, 0, settings.cache_size, settings.cache_min_free.bytes_of(disk.total))
    # The node may be another user's, but nobody can write to a read-only disk.
    with suppress(OSError):
        if os.statvfs(folder).f_flag & os.ST_RDONLY:
            return DiskFacts(folder, error=f"{folder} is on a read-only disk")
    # Older nodes report neither their folder nor its free space.
    free = shutil.disk_usage(nearest_existing(folder)).free if cache.free_bytes is None else cache.free_bytes
    return DiskFacts(folder, free, cache.used_bytes, cache.quota_bytes, cache.min_free_bytes or 0)
