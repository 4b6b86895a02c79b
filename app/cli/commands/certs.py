"""`peerd certs`: creates a cluster's CA and its nodes' certificates."""

import datetime as dt
import ipaddress
from pathlib import Path

import click

from app.cli.options import ExampleCommand, parsed_by
from app.errors import BadRequest
from app.paths import exists
from app.settings.values import parse_node_name
lazy from app.cli.authority import Credentials, IpAddress, issue, new_authority, trusted_certificates, write_files

_DIRECTORY = click.Path(path_type=Path, file_okay=False)
_FILE = click.Path(path_type=Path, dir_okay=False)
_NODE_NAME = parsed_by(parse_node_name, "expected letters, digits, dots and dashes")
_DAYS = click.IntRange(1, 1_000_000)  # Certificates end by the year 9999 (RFC 5280, 4.1.2.5).


def _addresses(ctx: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> list[IpAddress]:  # noqa: ARG001
    try:
        return [ipaddress.ip_address(value) for value in values]
    except ValueError as error:
        raise click.BadParameter(f"{error}; expected an IP address, e.g. 10.0.0.7 or fd00::7") from error


@click.group(short_help="Create a cluster CA and node certificates.")
def command() -> None:
    """Create a cluster's CA and its nodes' certificates.

    Nodes authenticate each other with certificates of the cluster's CA. Give each node its certificate, its key and the
    CA's certificate, and set --tls-cert, --tls-key and --tls-ca to these files. The CA's key is only needed to issue
    certificates; do not copy it to any node.
    """


@command.command(
    cls=ExampleCommand,
    short_help="Create a cluster CA.",
    examples={"peerd certs init --out certs": "create certs/ca.crt and certs/ca.key"},
)
@click.option("--out", required=True, type=_DIRECTORY, metavar="DIR", help="Directory for ca.crt and ca.key.")
@click.option("--days", default=3650, type=_DAYS, show_default=True, help="Validity in days.")
@click.option("--force", is_flag=True, help="Replace an existing CA. Certificates of the old CA become invalid.")
def init(*, out: Path, days: int, force: bool) -> None:
    """Create a CA for a cluster: ca.crt, and ca.key, which only its owner can read."""
    certificate, key = out / "ca.crt", out / "ca.key"
    if existing := [path for path in (certificate, key) if exists(path) and not force]:
        raise BadRequest(
            f"{existing[0]} already exists; --force replaces it, which invalidates all certificates of the old CA"
        )
    new_authority(days=days, now=dt.datetime.now(dt.UTC)).write(certificate, key)
    click.echo(f"{certificate}\n{key}")


@command.command(
    "issue",
    cls=ExampleCommand,
    short_help="Issue a node's certificate.",
    examples={
        "peerd certs issue --name node-a --ip 10.0.0.7 --out certs": "create certs/node-a.crt and certs/node-a.key",
        "peerd certs issue --name node-a --ip 10.0.0.7 --ip fd00::7 --ca ca.crt --ca-key ca.key --out .": "use a CA in other files",
    },
)
@click.option(
    "--name", required=True, callback=_NODE_NAME, help="The node's --node-name. The certificate contains NAME.peerd."
)
@click.option(
    "--ip",
    "addresses",
    multiple=True,
    callback=_addresses,
    metavar="ADDRESS",
    help="IP address of the node; may be repeated.",
)
@click.option("--out", required=True, type=_DIRECTORY, metavar="DIR", help="Directory for NAME.crt and NAME.key.")
@click.option("--days", default=365, type=_DAYS, show_default=True, help="Validity in days.")
@click.option("--ca", type=_FILE, metavar="FILE", help="The CA's certificate. [default: ca.crt in --out]")
@click.option("--ca-key", type=_FILE, metavar="FILE", help="The CA's key. [default: ca.key in --out]")
@click.option(
    "--ca-out",
    type=_FILE,
    metavar="FILE",
    help="Also write the CA's certificate here, for --tls-ca. It is valid at once, even if the clock that made the CA was fast.",
)
def issue_command(
    *,
    name: str,
    addresses: list[IpAddress],
    out: Path,
    days: int,
    ca: Path | None,
    ca_key: Path | None,
    ca_out: Path | None,
) -> None:
    """Issue a certificate for a node, replacing an older one. A running peerd loads the new files automatically."""
    ca = ca or out / "ca.crt"
    now = dt.datetime.now(dt.UTC)
    authority = Credentials.read(ca, ca_key or out / "ca.key")
    certificate, key = out / f"{name}.crt", out / f"{name}.key"
    issue(authority, name, addresses, days=days, now=now).write(certificate, key)
    written = [certificate, key]
    if ca_out is not None:
        ca_out.parent.mkdir(parents=True, exist_ok=True)
        write_files({ca_out: (trusted_certificates(ca, authority, now=now), 0o644)})
        written.append(ca_out)
    click.echo("\n".join(map(str, written)))
