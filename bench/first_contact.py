"""Measures a real node's CPU time for a peer's first request, which includes the TLS handshake, and for a further one.

The difference depends on Python's OpenSSL. It is `handshake_seconds` in the simulation. `--against OTHER` measures
another installation in turn with this one.
"""

import argparse
import asyncio
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from statistics import median

from app.content.key import ContentKey
from app.server.certificates import Certificates
from app.settings import TlsFiles
from app.swarm.client import Declined, PeerClient
from app.swarm.protocol import content_path
from bench.report import print_table
from bench.servers import cpu_seconds, loop_seconds
from peerd_gossip import Member
from tests.containerd.network import network
from tests.support.hosted import GOSSIP_PORT, PEER_PORT, running_hosted_nodes
from tests.support.releases import program_of

ROUNDS, REQUESTS = 5, 200
PATH = content_path(ContentKey("url:absent"), "stat")


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    other = parser.parse_args().against
    rows = [("peerd", *measure(None)), *([("other version", *measure(other))] if other else [])]
    print_table(("program", "first request", "on the event loop", "further request", "on the event loop"), rows)


def measure(program: Path | None) -> list[str]:
    """Return the medians for both kinds of request."""
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name, network() as net:
        host = net.host(1)
        member = Member("node", 1, f"{host.address}:{PEER_PORT}", f"{host.address}:{GOSSIP_PORT}")
        with running_hosted_nodes(Path(name), {"node": host}, program=program) as nodes:
            tls = Certificates(TlsFiles(*(Path(name, "certs", file) for file in ("ca.crt", "node.crt", "node.key"))))

            def seconds(connections: int) -> tuple[float, float]:
                total, loop = cpu_seconds(pid := nodes["node"].program.pid), loop_seconds(pid)
                host.inside(partial(asyncio.run, ask(member, tls, connections)))
                return cpu_seconds(pid) - total, loop_seconds(pid) - loop

            kinds = [[seconds(count) for _ in range(ROUNDS)] for count in (REQUESTS, 1)]
    return [f"{1000 * median(column) / REQUESTS:.1f} ms" for rounds in kinds for column in zip(*rounds, strict=True)]


async def ask(member: Member, tls: Certificates, connections: int) -> None:
    """Send REQUESTS requests over this number of connections."""
    with ThreadPoolExecutor(1) as thread:
        for _ in range(connections):
            with closing(PeerClient(member.name, tls, thread)) as client:
                for _ in range(REQUESTS // connections):
                    with suppress(Declined):
                        await client.call(member, PATH, bytes, seconds=10.0)


if __name__ == "__main__":
    main()
