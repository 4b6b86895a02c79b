"""Members that Serf finds, but that do not trust each other's certificates.

`peerd doctor` reports them on both sides, and the log names them.
"""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import main
from app.cli.authority import Credentials, issue
from tests.security.certificates import LONG_AGO, authority
from tests.support.nodes import Node, running_nodes

pytestmark = pytest.mark.system

GOOD, OF_ANOTHER_CA, EXPIRED = range(3)


def tls_options(folder: Path, ca: Credentials, number: int, *, days: int) -> list[str]:
    """Create certificates with this CA. Returns the node's TLS options."""
    name = f"node-{number}"
    files_folder = folder / f"certificates-{number}"
    ca.write(files_folder / "ca.crt", files_folder / "ca.key")
    issue(ca, name, [], days=days, now=LONG_AGO).write(files_folder / "node.crt", files_folder / "node.key")
    files = {"--tls-ca": "ca.crt", "--tls-cert": "node.crt", "--tls-key": "node.key"}
    return [part for option, file in files.items() for part in (option, str(files_folder / file))]


@pytest.fixture(scope="module")
def options(new_folder: Callable[[], Path]) -> list[list[str]]:
    folder, cluster_ca = new_folder(), authority()
    return [
        tls_options(folder, cluster_ca, 1, days=900),
        tls_options(folder, authority(), 2, days=900),
        tls_options(folder, cluster_ca, 3, days=1),
    ]


@pytest.fixture(scope="module")
def nodes(new_folder: Callable[[], Path], options: list[list[str]]) -> Iterator[list[Node]]:
    with running_nodes(new_folder(), len(options), trust=options, membership="serf") as nodes:
        yield nodes


def port_findings(node: Node, options: list[str]) -> list[str]:
    """The findings of `peerd doctor` about ports, on a node."""
    run = CliRunner().invoke(
        main, ["doctor", "--json", "--node", f"http://{node.netloc}", "--node-name", node.name, *options]
    )
    found = [finding for finding in json.loads(run.output) if finding["subject"].endswith(" port")]
    return sorted(f"{finding['verdict']} {finding['subject']}: {finding['seen']}" for finding in found)


def test_members_with_wrong_certificates_are_reported(nodes: list[Node], options: list[list[str]]) -> None:
    _, other, expired = nodes
    of_another_ca, has_expired = (
        "its certificate was issued by another CA",
        "its certificate is refused: certificate has expired",
    )
    assert port_findings(nodes[GOOD], options[GOOD]) == [
        f"failed gossip port: node-2 at {other.host}:{other.gossip_port}: {of_another_ca}",
        f"failed gossip port: node-3 at {expired.host}:{expired.gossip_port}: {has_expired}",
        f"failed peer port: node-2 at {other.host}:{other.peer_port}: {of_another_ca}",
        f"failed peer port: node-3 at {expired.host}:{expired.peer_port}: {has_expired}",
    ]


def test_refused_certificate_of_this_node_is_reported(nodes: list[Node], options: list[list[str]]) -> None:
    good = nodes[GOOD]
    findings = port_findings(nodes[EXPIRED], options[EXPIRED])
    refused = "it refuses this node's certificate"
    assert (
        f"failed peer port: node-1 at {good.host}:{good.peer_port}: {refused} (sslv3 alert certificate expired)"
        in findings
    )
    assert f"failed gossip port: node-1 at {good.host}:{good.gossip_port}: {refused}" in findings


def test_node_of_another_ca_distrusts_all_members(nodes: list[Node], options: list[list[str]]) -> None:
    findings = port_findings(nodes[OF_ANOTHER_CA], options[OF_ANOTHER_CA])
    assert [line.count("node-1 at") + line.count("node-3 at") for line in findings] == [2, 2]
    assert not [line for line in findings if "this node at" in line]


def test_distrusted_members_are_logged_once(nodes: list[Node]) -> None:
    program = nodes[GOOD].program
    warnings = program.wait_for_log("no gossip with ", count=2)
    assert len(warnings) == 2
    for name, reason in (("node-2", "was issued by another CA"), ("node-3", "is refused: certificate has expired")):
        assert [
            line for line in warnings if f"no gossip with {name} at " in line and f"its certificate {reason};" in line
        ]
