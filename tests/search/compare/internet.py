"""Serves all sites, and their DNS names, on one host of a test network."""

import socket
import socketserver
import ssl
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from tests.containerd.network import Host
from tests.search.compare.sites import DOMAIN, Request, Site
from tests.upstream.certificates import Authority

SLOW_RESPONSE_SECONDS, SLOW_NAME_SECONDS = 0.3, 1.2

# By `Server.tls`. Nothing listens at the last one.
_ADDRESSES = {
    kind: f"198.18.0.{number}"
    for number, kind in enumerate(("public", "company", "client", "unknown", "none", "refuses"), start=101)
}


@dataclass
class Internet:
    """The sites by host name, and what clients need to reach them."""

    public_ca: Path
    company_ca: Path
    client_certificate: Path
    sites: dict[str, Site] = field(default_factory=dict)

    def add(self, site: Site) -> None:
        self.sites |= dict.fromkeys(site.hosts, site)

    def address_of(self, name: str) -> str:
        site = self.sites[name]
        return _ADDRESSES["refuses" if site.has("refuses") else site.server.tls]


@dataclass(frozen=True)
class HostWithNames(Host):
    """A host whose programs use the test's name server and trust its public CA."""

    resolv_conf: Path | None = None
    ca: Path | None = None

    def command(self, *command: str | Path) -> list[str | Path]:
        script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        trusting = ("env", f"SSL_CERT_FILE={self.ca}", f"CURL_CA_BUNDLE={self.ca}", "no_proxy=*", "NO_PROXY=*")
        return super().command("unshare", "--mount", "sh", "-c", script, self.resolv_conf, *trusting, *command)


@contextmanager
def running_internet(folder: Path, host: Host) -> Iterator[Internet]:
    """Run a name server at the address of `host` within this block, and web servers at further ones."""
    public, company, unknown = (Authority(folder / name, name) for name in ("public", "company", "unknown"))
    internet, names = Internet(public.ca, company.ca, company.issue("machine")), f"*.{DOMAIN}"
    contexts = {
        "public": public.server(names),
        "company": company.server(names),
        "client": company.server(names, clients_of=company),
        "unknown": unknown.server(names),
        "none": None,
    }
    for address in _ADDRESSES.values():
        subprocess.run(host.command("ip", "address", "add", f"{address}/24", "dev", "eth0"), check=True, timeout=60)
    with ExitStack() as stack:
        servers = [host.inside(partial(_NameServer, (host.address, 53), partial(_Names, internet)))]
        for kind, tls in contexts.items():
            address = (_ADDRESSES[kind], 443 if tls else 80)
            servers.append(host.inside(partial(_WebServer, address, partial(_Web, internet, tls))))
        for server in servers:
            stack.enter_context(server)
            threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
            stack.callback(server.shutdown)
        yield internet


class _NameServer(socketserver.ThreadingUDPServer):
    daemon_threads = True


class _WebServer(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 256


class _Names(socketserver.BaseRequestHandler):
    """Answers one DNS query (RFC 1035, section 4.1)."""

    def __init__(self, internet: Internet, *arguments) -> None:
        self._internet = internet
        super().__init__(*arguments)

    def handle(self) -> None:
        query, connection = self.request
        labels, at = [], 12
        while query[at]:
            labels.append(query[at + 1 : at + 1 + query[at]].decode().lower())
            at += 1 + query[at]
        name, is_for_ipv4 = ".".join(labels), query[at + 1 : at + 3] == b"\0\1"
        site, record = self._internet.sites.get(name), b""
        exists = site is not None and not site.has("no name")
        if exists and is_for_ipv4:
            if site.server.slow == "name" and site.hosts[name].endswith("-auth"):
                time.sleep(SLOW_NAME_SECONDS)
            address = self._internet.address_of(name)
            record = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
        head = query[:2] + struct.pack("!HHHHH", 0x8580 if exists else 0x8583, 1, bool(record), 0, 0)
        with suppress(OSError):  # The test has ended.
            connection.sendto(head + query[12 : at + 5] + record, self.client_address)


class _Web(BaseHTTPRequestHandler):
    """Passes the requests of one connection to their sites."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, internet: Internet, tls: ssl.SSLContext | None, connection: socket.socket, *arguments) -> None:
        self._internet = internet
        with suppress(OSError), tls.wrap_socket(connection, server_side=True) if tls else connection as opened:
            super().__init__(opened, *arguments)

    def _respond(self) -> None:
        host = self.headers["Host"].partition(":")[0]
        site, body = self._internet.sites[host], self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if site.has("refuses") or site.has("no name"):  # This connection is from before the outage.
            self.close_connection = True
            return
        if site.server.slow == "responses":
            time.sleep(SLOW_RESPONSE_SECONDS)
        reply = site.respond(Request(self.client_address[0], self.command, host, self.path, self.headers, body))
        self.send_response_only(reply.status)
        for name, value in {**reply.headers, "Content-Length": str(len(reply.body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "HEAD":
            return
        if reply.hold is None:
            self.wfile.write(reply.body)
        else:
            self.wfile.write(reply.body[:-1])
            reply.hold.wait()
            self.wfile.write(reply.body[-1:])

    do_GET = do_HEAD = do_POST = _respond  # noqa: N815 -- the base class looks for these names
