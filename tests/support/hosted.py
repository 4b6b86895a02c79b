"""Runs nodes with mutual TLS and without containerd, each on a separate host of a test network.

Tests send them HTTP requests.
"""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from tests.containerd.fleet import HostedNode, certificates
from tests.containerd.network import Host
from tests.support.forked import forked_peerd
from tests.support.needs import installed
from tests.support.nodes import end_node

DOOR = ("127.0.0.1", 5000)
PEER_PORT = 5001
GOSSIP_PORT = 5002
SERF_PORT = 7946

JOINED_WITHIN_SECONDS = 180.0
"""A node that has missed the news of a join learns it in Serf's next full exchange. With over 32 members, those are a
minute apart."""


@contextmanager
def running_hosted_nodes(
    folder: Path,
    hosts: Mapping[str, Host],
    *options: str,
    own: Mapping[str, Sequence[str]] | None = None,
    membership: str = "static",
    program: Path | None = None,
) -> Iterator[dict[str, HostedNode]]:
    """Run a node on each host within this block. Returns them by host name, once each node sees all others alive.

    `options` apply to all nodes, and `own` has more options by host name. Certificates are in `folder/certs`.
    `membership` is `static` or `serf`. `program` is the path of another version of peerd.
    """
    trust = certificates(folder / "certs", hosts)
    if membership == "serf":
        installed("serf", "serf")
    port = SERF_PORT if membership == "serf" else GOSSIP_PORT
    # Several nodes to join, so that a restarted node finds a running one.
    joins = [part for host in list(hosts.values())[:3] for part in ("--join", f"{host.address}:{port}")]
    with ExitStack() as stack:
        nodes: dict[str, HostedNode] = {}
        for name, host in hosts.items():
            more = ["--membership", membership, *trust[name], *joins, *options, *(own or {}).get(name, ())]
            nodes[name] = _started(folder, name, host, more, program)
            stack.callback(end_node, nodes[name])
        for node in nodes.values():
            node.program.wait_until_ready()
        for node in nodes.values():
            sees_all = partial(node.sees_alive, len(nodes))
            node.program.wait_until(sees_all, f"seeing {len(nodes)} members alive", seconds=JOINED_WITHIN_SECONDS)
        yield nodes
        with ThreadPoolExecutor(len(nodes)) as threads:  # One after another, a large cluster would take minutes.
            list(threads.map(end_node, nodes.values()))


def _started(folder: Path, name: str, host: Host, options: Sequence[str], program: Path | None) -> HostedNode:
    command = (
        *("env", "PEERD_CACHE_MIN_FREE=0"),  # Not an option, which older versions would refuse.
        str(program or forked_peerd()),
        "serve",
        *("--node-name", name),
        *("--advertise-host", host.address),
        *("--cache-dir", str(folder / name)),
        *("--containerd-socket", str(folder / "absent.sock")),
        *("--drain-timeout", "12s"),
        *("--log-format", "text"),
        *options,
    )
    return HostedNode.start(name, host, command, folder / f"{name}.log")
