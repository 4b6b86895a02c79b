"""Measures the CPU time that this machine needs for the work that a mirror like peerd cannot avoid.

All nodes of a benchmark share the machine's cores, so on a slow processor even a perfect mirror would add time. Goals
therefore apply to the measured time less this work. The work uses none of peerd's code, so a slower peerd does not move
a goal. `python -m bench.reference` prints the figures.
"""

import hashlib
import os
import socket
import ssl
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

from blake3 import blake3

from bench.cpu_groups import core_count
from tests.support.certificates import certify

MIB, GIB = 1 << 20, 1 << 30
ROUNDS, ROUND_BYTES = 5, 32 * MIB
PIECE_BYTES = 64 << 10
"""A piece fits into the buffers of a socket, so one thread can do the work of both sides in turn."""


def unavoidable_seconds(byte_count: float, *, is_cached: bool) -> float:
    """Return how long all cores together need for the work of delivering this many bytes through nodes."""
    return byte_count / GIB * cpu_seconds_per_gib(is_cached=is_cached) / core_count()


@cache
def cpu_seconds_per_gib(*, is_cached: bool) -> float:
    """Measure and print the CPU time for a GiB that one node sends to another, which passes it to its client.

    The bytes are read from a file, sent over TLS, checksummed with BLAKE3, and sent over plain TCP. If they are cached,
    they are also hashed with SHA-256 and written to a file. For a layer of a pull, containerd does both of these.
    """
    seconds = statistics.median(_measure(is_cached=is_cached) for _ in range(ROUNDS)) * GIB / ROUND_BYTES
    print(f"unavoidable work for {'cached' if is_cached else 'forwarded'} bytes: {seconds:.1f} s/GiB", flush=True)
    return seconds


def _measure(*, is_cached: bool) -> float:
    """Return the CPU seconds for `ROUND_BYTES`."""
    piece = memoryview(bytearray(PIECE_BYTES))
    checksum, digest = blake3(), hashlib.sha256()
    with (
        tempfile.TemporaryFile() as source,
        tempfile.TemporaryFile(buffering=0) as cached,
        _tls_connection() as (sender, receiver),
        _connection() as (to_client, client),
    ):
        source.write(bytes(ROUND_BYTES))
        source.flush()
        began = time.thread_time()
        for offset in range(0, ROUND_BYTES, PIECE_BYTES):
            os.preadv(source.fileno(), [piece], offset)
            sender.sendall(piece)
            _receive(receiver, piece)
            checksum.update(piece)
            if is_cached:
                digest.update(piece)
                cached.write(piece)
            to_client.sendall(piece)
            client.recv_into(piece, PIECE_BYTES, socket.MSG_WAITALL | socket.MSG_TRUNC)  # Discards without a copy.
        return time.thread_time() - began


def _receive(connection: ssl.SSLSocket, piece: memoryview) -> None:
    """Fill `piece` from a connection."""
    filled = 0
    while filled < len(piece):
        filled += connection.recv_into(piece[filled:])


@contextmanager
def _connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield both ends of a TCP connection on loopback."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        server, _ = listener.accept()
        with server:
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            yield server, client


@contextmanager
def _tls_connection() -> Iterator[tuple[ssl.SSLSocket, ssl.SSLSocket]]:
    """Yield both ends of a TLS connection on loopback."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        certify(folder, {"sender": "127.0.0.1"})
        serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        serving.load_cert_chain(folder / "sender.crt", folder / "sender.key")
        trusting = ssl.create_default_context(cafile=folder / "ca.crt")
        server, client = stack.enter_context(_connection())
        with ThreadPoolExecutor(1) as thread:
            accepted = thread.submit(serving.wrap_socket, server, server_side=True)
            receiver = stack.enter_context(trusting.wrap_socket(client, server_hostname="127.0.0.1"))
        yield stack.enter_context(accepted.result()), receiver


if __name__ == "__main__":
    cpu_seconds_per_gib(is_cached=False)
    cpu_seconds_per_gib(is_cached=True)
