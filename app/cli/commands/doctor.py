"""`peerd doctor`: diagnoses a node."""

import json
import os
import sys
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

import click

from app.api_client.node import NodeClient
from app.cli.findings import show_finding, show_remedy
from app.cli.node_option import configured_node_option, json_option, node_at
from app.cli.options import ExampleCommand, settings_options
from app.doctor.finding import Severity
from app.doctor.overlaybd import USUAL_CONFIG
from app.settings import Settings
lazy from app.doctor.checks import examine
lazy from app.doctor.helm_advice import HelmRelease


@click.command(
    cls=ExampleCommand,
    short_help="Diagnose a node and suggest fixes.",
    examples={
        "peerd doctor --config /etc/peerd.yaml": "check the node with this configuration",
        "peerd doctor --hosts docker.io": "check that containerd uses peerd for docker.io",
    },
)
@configured_node_option
@settings_options(
    "hosts",
    "hosts_dir",
    "containerd_config",
    "containerd_socket",
    "http_addr",
    "node_name",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "cache_dir",
    "cache_size",
    descriptions={"hosts": "Registries that containerd should pull through peerd."},
)
@click.option(
    "--overlaybd-config",
    type=click.Path(readable=False, path_type=Path),
    default=USUAL_CONFIG,
    show_default=True,
    help="overlaybd's configuration file; read, never written.",
)
@json_option
def command(*, settings: Settings, node: NodeClient | None, overlaybd_config: Path, as_json: bool) -> None:
    """Check containerd and its hosts.toml files, overlaybd, peerd, its peers, its certificate, the clock and the disk.

    Prints a line for each check: ok, warning or failed, with a suggested fix. Then come the findings of the running
    peerd, such as pulls that have bypassed it. Exits with 1 if a line says failed.
    """
    node = node or node_at(settings.http_addr)
    examination = examine(settings, node, overlaybd_config, datetime.now(UTC), HelmRelease.of(os.environ))
    findings = examination.findings
    if as_json:
        click.echo(json.dumps([asdict(finding) for finding in findings], indent=2))
    else:
        for finding in findings:
            show_finding(finding)
        show_remedy(examination.remedy)
    if any(finding.verdict is Severity.FAILED for finding in findings):
        sys.exit(1)
