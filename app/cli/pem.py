"""Reads certificates and private keys in PEM format. Errors name the file, because commands read several at once."""

from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from app.errors import PeerdError


class PemUnreadable(PeerdError):
    """A file cannot be read, is encrypted, or does not contain the expected certificate or key."""


def read_certificates(file: Path) -> list[x509.Certificate]:
    """Return all certificates in a file, at least one. Raises PemUnreadable."""
    return _read(file, x509.load_pem_x509_certificates, "a certificate")


def read_key(file: Path) -> PrivateKeyTypes:
    """Return the private key in a file. Raises PemUnreadable."""
    return _read(file, lambda data: load_pem_private_key(data, password=None), "a private key")


def _read[Content](file: Path, load: Callable[[bytes], Content], name: str) -> Content:
    try:
        return load(file.read_bytes())
    except OSError as error:
        raise PemUnreadable(f"{file} cannot be read: {error.strerror}") from error
    except TypeError as error:
        raise PemUnreadable(f"{file} is encrypted; save the key without a password") from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise PemUnreadable(f"{file} is not {name} in PEM format") from error
