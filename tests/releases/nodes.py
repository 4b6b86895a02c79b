"""Nodes that run a release, and can be upgraded to the code of this tree."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.support.certificates import certify
from tests.support.forked import forked_peerd
from tests.support.nodes import NO_CONTAINERD, NO_HUB, Node, end_node, is_ready
from tests.support.ports import free_port
from tests.support.program import Program
from tests.support.releases import Release, write_command

THIS_TREE = None
"""In the place of a release."""


def install(command: Path, release: Release | None) -> Path:
    """Let `command` run this release from its next start on. Returns it."""
    return write_command(command, forked_peerd() if release is THIS_TREE else release.program)


def upgrade(node: Node, command: Path, release: Release | None = THIS_TREE) -> None:
    """Restart a node that runs `command` with another version, and the same options and cache."""
    end_node(node)
    install(command, release)
    node.program.start_again()


@dataclass(frozen=True)
class UpgradableNode(Node):
    """A node with its own `peerd` command."""

    command: Path
    cache_dir: Path

    def upgrade(self, release: Release | None = THIS_TREE) -> None:
        upgrade(self, self.command, release)


@contextmanager
def running_releases(
    folder: Path, releases: Sequence[Release | None], *options: str, each: Sequence[Sequence[str]] = ()
) -> Iterator[list[UpgradableNode]]:
    """Run a node of each release within this block, as a cluster with mutual TLS. `each` has their own options."""
    hosts = {f"node-{number}": f"127.0.0.{number}" for number in range(1, len(releases) + 1)}
    gossip_ports = {name: free_port(host) for name, host in hosts.items()}
    # With a certificate, a single node would wait for peers before it keeps anything.
    trust = certify(folder / "certs", hosts) if len(hosts) > 1 else {"node-1": []}
    with ExitStack() as stack:
        nodes = []
        for name, release, own in zip(hosts, releases, each or [()] * len(hosts), strict=True):
            joins = [f"--join={hosts[other]}:{gossip_ports[other]}" for other in hosts if other != name]
            node = _start(
                folder, name, hosts[name], gossip_ports[name], release, [*trust[name], *joins, *options, *own]
            )
            stack.callback(end_node, node)
            nodes.append(node)
        for node in nodes:
            node.program.wait_until_ready()
        wait_until_joined(nodes)
        yield nodes


def wait_until_joined(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.program.wait_until(partial(node.sees_alive, len(nodes)), f"seeing {len(nodes)} members alive")


def _start(
    folder: Path, name: str, host: str, gossip_port: int, release: Release | None, options: Sequence[str]
) -> UpgradableNode:
    http_port, peer_port = free_port(host), free_port(host)
    command = install(folder / f"peerd-{name}", release)
    words = [
        command,
        "serve",
        *("--node-name", name),
        *("--http-addr", f"{host}:{http_port}"),
        *("--peer-addr", f"{host}:{peer_port}"),
        *("--gossip-addr", f"{host}:{gossip_port}"),
        *("--membership", "static"),
        *("--cache-dir", folder / name),
        *("--drain-timeout", "2s"),
        *("--log-format", "text"),
        *("--upstream-allow", "127.0.0.1:*"),
        *("--cache-min-free", "0"),
        *(() if "--hub" in options else NO_HUB),
        *NO_CONTAINERD,
        *options,
    ]
    program = Program(name, words, folder / f"{name}.log", ready=partial(is_ready, host, http_port))
    return UpgradableNode(name, host, http_port, peer_port, gossip_port, 0, program, command, folder / name)
