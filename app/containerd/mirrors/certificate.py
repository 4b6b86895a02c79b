"""The certificate by which containerd recognizes peerd's mirror listener (decision 0026).

The certificate is self-signed, so it is also the CA that `hosts.toml` names. `HostsDir` writes and deletes its files.
"""

import logging
import ssl
import subprocess
import sys
from pathlib import Path

from app.containerd.formats import CA_FILE, KEY_FILE
from app.errors import PeerdError

log = logging.getLogger(__name__)

_NEW_KEY_SECONDS = 120.0


class NoKey(PeerdError):
    """The program that creates a key has failed."""


def ca_file(folder: Path, host: str) -> Path:
    """Return the file in `folder` with the certificate of the mirror listener at `host`. All users may read it."""
    return folder / CA_FILE.format(host=host)


def key_file(folder: Path, host: str) -> Path:
    """Return the file in `folder` with the private key of the mirror listener at `host`, and its certificate."""
    return folder / KEY_FILE.format(host=host)


def new_key(host: str) -> str:
    """Return the text for a new `key_file`. Blocks. Raises NoKey or OSError."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("new_key.py")), host]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=_NEW_KEY_SECONDS).stdout  # noqa: S603 -- peerd's own program
    except subprocess.SubprocessError as error:
        raise NoKey(f"cannot create a key: {error}") from error


def certificate_in(key: Path) -> str | None:
    """Return the certificate in a `key_file`, or None if that file is missing or damaged. Raises OSError."""
    try:
        _server_context(key)
        _, begin, rest = key.read_text().partition(ssl.PEM_HEADER)
    except FileNotFoundError, ssl.SSLError, UnicodeDecodeError:
        return None
    return begin + rest


def _server_context(key: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # Some FIPS builds of containerd have no newer version.
    context.load_cert_chain(key, password="")  # Without a password, OpenSSL might ask on the terminal.
    return context


class MirrorCertificate:
    """Provides the TLS context for the mirror listener at `host`.

    Attributes:
        folder: the folder with the `hosts.toml` files, which also has the key.
    """

    def __init__(self, folder: Path, host: str) -> None:
        self.folder = folder
        self.host = host
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._stamp: tuple[int, int, int] | None = None

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection, after reloading the key if its file has changed.

        While the file is missing or unusable, the previous key stays in use. Without any key, handshakes fail, and
        containerd pulls from the registry.
        """
        key = key_file(self.folder, self.host)
        try:
            status = key.stat()
            if (stamp := (status.st_dev, status.st_ino, status.st_ctime_ns)) != self._stamp:
                self._context = _server_context(key)
                self._stamp = stamp
        except OSError as error:
            log.debug("%s cannot be loaded: %s", key, error)
        return self._context
