"""The kubelet's data for a pod: the files of its service account, and the address of the API server."""

import datetime as dt
import ipaddress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from app.cli.authority import issue, new_authority
from tests.support.needs import need_root


@dataclass(frozen=True)
class Account:
    """The folder of a pod's service account, and the environment variables with the server's address."""

    folder: Path
    environ: dict[str, str]

    @classmethod
    def at(cls, folder: Path, address: tuple[str, int], *, token: str, ca: bytes, namespace: str) -> Account:
        """Write the files of a service account."""
        folder.mkdir(exist_ok=True)
        (folder / "token").write_text(token)
        (folder / "ca.crt").write_bytes(ca)
        (folder / "namespace").write_text(namespace)
        host, port = address
        return cls(folder, {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": str(port)})

    def command_prefix(self, pod: str, **more_variables: str) -> list[str]:
        """The beginning of a command line that runs as in this pod, with its environment and its own /run.

        It uses a mount namespace, because the path of the files is fixed: /var/run is a link to /run.
        """
        need_root()
        script = (
            "mount -t tmpfs none /run && mkdir -p /run/secrets/kubernetes.io && "
            'ln -s "$1" /run/secrets/kubernetes.io/serviceaccount && shift && exec "$@"'
        )
        variables = {**self.environ, "POD_NAME": pod, **more_variables}
        return [
            *("unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh", str(self.folder)),
            *("env", *(f"{name}={value}" for name, value in variables.items())),
        ]


def server_certificate(folder: Path) -> tuple[Path, Path, bytes]:
    """Create a certificate for 127.0.0.1. Returns its file, the file of its key, and the CA in PEM."""
    now = dt.datetime.now(dt.UTC)
    authority = new_authority(days=1, now=now)
    authority.write(folder / "ca.crt", folder / "ca.key")
    certificate, key = folder / "server.crt", folder / "server.key"
    issue(authority, "kubernetes", [ipaddress.ip_address("127.0.0.1")], days=1, now=now).write(certificate, key)
    return certificate, key, (folder / "ca.crt").read_bytes()


def older_server_certificate(folder: Path) -> tuple[Path, Path, bytes]:
    """The same, but the server's certificate has no key identifiers."""
    file, key, ca = server_certificate(folder)
    modern = x509.load_pem_x509_certificate(file.read_bytes())
    older = x509.CertificateBuilder(
        modern.issuer,
        modern.subject,
        modern.public_key(),
        modern.serial_number,
        modern.not_valid_before_utc,
        modern.not_valid_after_utc,
        [modern.extensions.get_extension_for_class(x509.SubjectAlternativeName)],
    ).sign(serialization.load_pem_private_key((folder / "ca.key").read_bytes(), None), hashes.SHA256())
    file.write_bytes(older.public_bytes(serialization.Encoding.PEM))
    return file, key, ca
