"""`peerd selftest`: checks that nodes share content."""

import os
import time
from typing import Final

import click

from app.api.models import Preheat
from app.api_client import api
from app.api_client.node import NodeClient, NodeRefused, recognise
from app.cli.commands.preheat import wait_for
from app.cli.findings import show_report
from app.cli.node_option import configured_node_option, node_at
from app.cli.options import ExampleCommand, settings_options
from app.cli.texts import bytes_text
from app.content.requester import Requester
from app.errors import BadRequest, Unobtainable
from app.settings import Settings
from app.settings.loading import load_tls_key
lazy from app.demo.image import ImagePart
lazy from app.demo.registry import DemoRegistry, serving
lazy from app.observability.savings import SELFTEST_REGISTRY
lazy from app.upstream.policy.url import UpstreamUrl

_SIZE_BYTES: Final = 16 << 20
_PEERS_SECONDS_MAX: Final = 15.0
_POLL_SECONDS: Final = 0.5


@click.command(
    cls=ExampleCommand,
    short_help="Check that nodes share content.",
    examples={"peerd selftest": "each other node gets a test file from its peers"},
)
@configured_node_option
@settings_options("registry")
def command(*, settings: Settings, node: NodeClient | None) -> None:
    """Send a random file of 16 MiB to this node, from it to all others, and show where each node got it from.

    This command serves the file at the loopback address in --registry selftest.test=http://127.0.0.1:5007. Nodes need
    the same option, which the Helm chart sets. Afterwards, the file is removed from all nodes. The file says nothing
    about pulls, so the findings of all nodes follow. Exits with 1 if a node did not get the file from a peer, or if a
    finding says failed.
    """
    port = _port(settings)
    node = node or node_at(settings.http_addr)
    recognise(node)
    if not _has_peers(node):
        raise Unobtainable(
            "this node knows no other node, so there is nothing to share with. If the cluster has only one node, add another one and "
            "repeat the test; otherwise run `peerd doctor`"
        )
    file = ImagePart.of("application/octet-stream", os.urandom(_SIZE_BYTES))
    registry = DemoRegistry()
    registry.push_blob(file)
    url = f"http://127.0.0.1:{port}/v2/selftest/blobs/{file.digest}"
    try:
        with serving(registry, port):
            preheat = wait_for(node, api.start_preheat(node, [url], "all"))
    except OSError as error:
        raise Unobtainable(
            f"cannot serve the test file at 127.0.0.1:{port}: {error.strerror}; free the port, or change --registry {SELFTEST_REGISTRY} here "
            "and on all nodes"
        ) from error
    finally:
        _remove(node, url)
    report = api.findings(node)
    try:
        _report(preheat, registry.bytes_sent_of(file), port)
    finally:
        show_report(report, names_nodes=True)
    if any(one.verdict == "failed" for one in report.findings):
        raise Unobtainable("the nodes have shared the test file, but see the findings that say failed")


def _remove(node: NodeClient, url: str) -> None:
    """Purge the test file from all nodes, and warn if the node refuses that."""
    key = load_tls_key(click.get_current_context().params["config"], os.environ)
    try:
        api.purge(node, url, all_nodes=True, key=key)
    except NodeRefused as error:
        if error.status != 404:  # No node has the file if the test failed early.
            click.echo(f"The test file {url} stays cached: {error.reason}", err=True)


def _has_peers(node: NodeClient) -> bool:
    """Wait up to `_PEERS_SECONDS_MAX` for the node to know another live node, and return whether it does.

    Nodes that have just been installed need a moment to find each other.
    """
    deadline = time.monotonic() + _PEERS_SECONDS_MAX
    while sum(1 for member in api.members(node).members if member.state == "alive") < 2:
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _port(settings: Settings) -> int:
    for location in settings.registry:
        if location.name == SELFTEST_REGISTRY:
            origin = UpstreamUrl.parse(location.url, Requester.NODE).origin
            if origin.host == "127.0.0.1":
                return origin.port
            raise BadRequest(f"--registry {location}: expected a URL on loopback, e.g. http://127.0.0.1:5007")
    raise BadRequest(f"start all nodes and this command with --registry {SELFTEST_REGISTRY}=http://127.0.0.1:5007")


def _report(preheat: Preheat, served_bytes: int, port: int) -> None:
    first, *others = preheat.nodes
    click.echo(f"{first.name}: {bytes_text(first.done_bytes)} from the test's file server")
    for one in others:
        click.echo(f"{one.name}: {bytes_text(one.done_bytes)} from other nodes")
    if failed := [one for one in preheat.nodes if one.state == "failed"]:
        lines = []
        for one in failed:
            # A node that finds no peer with the file tries its loopback URL, which works only on the first node.
            found_no_peer = one is not first and f"127.0.0.1:{port}" in (one.error or "")
            lines.append(f"{one.name} failed: {'no peer sent it the file' if found_no_peer else one.error}")
        raise Unobtainable("\n".join([*lines, "run `peerd doctor` on these nodes"]))
    if served_bytes >= 2 * _SIZE_BYTES:
        raise Unobtainable(f"the nodes did not share: this command had to send {bytes_text(served_bytes)}")
    click.echo(f"Sharing works: {bytes_text(sum(one.done_bytes for one in others))} came from other nodes.")
