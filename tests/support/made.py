"""Generates test data quickly.

It is the same in each run and never repeats, so tests detect bytes at wrong positions.
"""

import hashlib
import io
from collections.abc import Iterator
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

_PIECE_BYTES = 64 << 10


def pieces(seed: str, size: int) -> Iterator[bytes]:
    """Yield `size` bytes that depend only on `seed`, in pieces of up to 64 KiB.

    AES in counter mode generates several GiB per second.
    """
    secret = hashlib.sha256(seed.encode()).digest()
    stream = Cipher(algorithms.AES(secret[:16]), modes.CTR(secret[16:])).encryptor()
    zeros = bytes(_PIECE_BYTES)
    while size:
        count = min(size, _PIECE_BYTES)
        yield stream.update(zeros[:count])
        size -= count


def content(seed: str, size: int) -> bytes:
    """`size` bytes that depend only on `seed`."""
    data = io.BytesIO()  # Unlike `join`, this needs the memory only once. New pages cost more than the cipher.
    data.writelines(pieces(seed, size))
    return data.getvalue()


def write(path: Path, seed: str, size: int) -> Path:
    """Write `size` bytes that depend only on `seed` to a file. Returns its path."""
    with path.open("wb") as file:
        for piece in pieces(seed, size):
            file.write(piece)
    return path


def digest_of(data: bytes) -> str:
    """The sha256 digest of `data`, in the format of registries."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
