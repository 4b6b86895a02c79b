"""Starts and stops the servers of benchmarks, and measures their CPU time and memory."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.needs import Missing, installed

NGINX = """
worker_processes 1; daemon off; pid {folder}/nginx.pid; error_log {folder}/error.log; worker_rlimit_nofile 8192; user root;
events {{ worker_connections 4096; }}
http {{
    access_log off; sendfile on; tcp_nopush off; keepalive_requests 10000000; root {folder}/files; etag on;
    client_body_temp_path {folder}/t; proxy_temp_path {folder}/t; fastcgi_temp_path {folder}/t;
    uwsgi_temp_path {folder}/t; scgi_temp_path {folder}/t;
    default_type application/octet-stream;
    {servers}
}}
"""

_READY_SECONDS = 60


def free_port() -> int:
    """Return a port that is free now."""
    with socket.create_server(("127.0.0.1", 0)) as chosen:
        return int(chosen.getsockname()[1])


@contextmanager
def running(command: Sequence[str | Path], port: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server that listens at `port` on loopback during this block."""
    # Results must not depend on how full this machine's disk is.
    environment = {**os.environ, "PEERD_CACHE_MIN_FREE": "0"}
    with subprocess.Popen(command, cwd=Path(__file__).parent.parent, env=environment) as process:
        try:
            deadline = time.monotonic() + _READY_SECONDS
            while True:
                try:
                    socket.create_connection(("127.0.0.1", port), 1).close()
                except OSError:
                    if time.monotonic() > deadline or process.poll() is not None:
                        raise
                    time.sleep(0.05)
                else:
                    break
            yield process
        finally:
            process.terminate()


@contextmanager
def running_nginx(folder: Path, port: int, servers: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run nginx with one worker for `folder/files`. `servers` are its `server` blocks; one must listen at `port`."""
    nginx = installed("nginx", "nginx-light")
    if not Path(nginx).exists():
        raise Missing("nginx is missing: apt-get install nginx-light")
    for name in ("files", "t"):
        (folder / name).mkdir(exist_ok=True, parents=True)
    folder.chmod(0o755)
    config = folder / "nginx.conf"
    config.write_text(NGINX.format(folder=folder, servers=servers))
    with running([nginx, "-c", config, "-p", folder], port) as process:
        yield process


@contextmanager
def running_node(
    folder: Path, port: int, *options: str, program: Path | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node that listens at `port` and may use upstream servers on loopback.

    `program` is another version of peerd.
    """
    folder.mkdir(parents=True, exist_ok=True)
    own = ["--http-addr", f"127.0.0.1:{port}", "--cache-dir", str(folder / "cache")]
    own += ["--upstream-allow", "127.0.0.1:*", "--log-format", "text", "--log-level", "error"]
    peerd = [str(program)] if program else [sys.executable, "-m", "app.cli"]
    with running([*peerd, "serve", *own, *options], port) as process:
        yield process


def wait_for_gossip() -> None:
    """Give nodes several rounds to announce their keys."""
    time.sleep(1.5)


def cpu_seconds(*pids: int) -> float:
    """Return the CPU time of these processes and their children (proc(5), /proc/pid/stat: utime and stime)."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(stat.parent.name) in pids or int(fields[1]) in pids:
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def loop_seconds(pid: int) -> float:
    """Return the CPU time of a process's first thread, which runs a node's event loop."""
    fields = Path(f"/proc/{pid}/task/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has written to files, except those deleted before they reached the disk."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"]) - int(counters["cancelled_write_bytes"])


def peak_mib(pid: int) -> float:
    """Return the peak resident memory."""
    return _status_kib(pid, "VmHWM") / 1024


def resident_mib(pid: int) -> float:
    """Return the current resident memory."""
    return _status_kib(pid, "VmRSS") / 1024


def _status_kib(pid: int, field: str) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1])
    raise RuntimeError(f"no {field} in /proc/{pid}/status")
