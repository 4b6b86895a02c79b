"""Writes the certificate files of a node."""

import datetime as dt
import io
import ipaddress
from collections.abc import Mapping
from contextlib import redirect_stdout
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from app.cli.authority import Credentials, issue
from app.cli.commands.certs import command as certs
from app.settings import TlsFiles

LOOPBACK = [ipaddress.ip_address("127.0.0.1")]


def written(
    folder: Path, authority: Credentials, name: str, *, days: int = 10, now: dt.datetime | None = None
) -> TlsFiles:
    """Write a certificate for a node on loopback, its key, and the certificate of the CA that issues it."""
    folder.mkdir(exist_ok=True)
    files = TlsFiles(folder / "ca.crt", folder / "node.crt", folder / "node.key")
    issue(authority, name, LOOPBACK, days=days, now=now or dt.datetime.now(dt.UTC)).write(files.cert, files.key)
    files.ca.write_bytes(authority.certificate.public_bytes(Encoding.PEM))
    return files


def tls_options(folder: Path, name: str) -> list[str]:
    """The options of a node whose files in `folder` are named as by `peerd certs`."""
    return ["--tls-ca", f"{folder}/ca.crt", "--tls-cert", f"{folder}/{name}.crt", "--tls-key", f"{folder}/{name}.key"]


def certify(folder: Path, addresses: Mapping[str, str]) -> dict[str, list[str]]:
    """Let `peerd certs` create a CA, and a certificate for each name and address. Returns the options of each node."""
    with redirect_stdout(io.StringIO()):  # The command prints which files it wrote.
        certs.main(["init", "--out", str(folder)], standalone_mode=False)
        for name, address in addresses.items():
            certs.main(["issue", "--name", name, "--ip", address, "--out", str(folder)], standalone_mode=False)
    return {name: tls_options(folder, name) for name in addresses}
