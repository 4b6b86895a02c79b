"""Checks whether this node and a member trust each other's certificates, at the member's peer or gossip listener."""

import socket
import ssl
from contextlib import closing

from app.http1 import Connection, NotHttp, TlsHangUp, ask
from app.server.certificates import Certificates
from app.server.rejections import reason_of
from app.settings import TlsFiles
from app.swarm.protocol import LOAD_PATH
from peerd_gossip.transport.tls_errors import fault_of

_GOSSIP = "h2"


def client_context(files: TlsFiles | None) -> ssl.SSLContext | None:
    """The TLS context for connections to members; None without usable certificates.

    Unusable certificates have a separate finding.
    """
    if files is None:
        return None
    try:
        context = Certificates(files).client()
    except (OSError, ValueError):
        return None
    context.set_alpn_protocols([_GOSSIP])  # The peer listener ignores this.
    return context


def distrust(connected: socket.socket, tls: ssl.SSLContext, member: str, seconds: float) -> str | None:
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
            if connection.tls is not None and connection.tls.selected_alpn_protocol() == _GOSSIP:
                is_accepted = bool(
                    connection.in_thread(lambda: connection.receive(1), seconds)
                )  # HTTP/2 servers begin.
            else:
                is_accepted = ask(connection, "GET", LOAD_PATH, {"Host": member}, silence_seconds=seconds).status != 403
        except (ssl.SSLError, ConnectionError, NotHttp) as error:
            reason = reason_of(error)
            return f"it refuses this node's certificate{f' ({reason})' if reason else ''}"
    return None if is_accepted else "it refuses this node's certificate"
