"""A separate Docker daemon for tests, with its own processes, network and data.

It never runs in the machine's network, where it would change the firewall or delete another Docker's bridge.
It runs twice: builds can reach package registries, and containers only each other. Both use a process namespace, so
that the daemon's processes end with it, and the daemon ends with the tests.

Images take minutes to build. They are stored in the user's cache folder and reused by later runs.
"""

import fcntl
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.containerd.network import Host, network
from tests.support.commands import completed, output_of
from tests.support.needs import CACHE, installed, need_root
from tests.support.program import Program, running
from tests.support.traces import discarding_changes

CALL_SECONDS_MAX = 120
UNUSED_IMAGES_KEPT = "168h"
UPLINK = "198.19.0.0/24"
UPLINK_NAME_SERVER = "198.19.0.3"
"""slirp4netns forwards queries for this address to the machine's name server."""


@dataclass(frozen=True)
class Daemon:
    """A running Docker daemon."""

    socket: Path
    host: Host
    program: Program

    def environment(self, **more: str) -> dict[str, str]:
        """Environment variables for clients of this daemon.

        They select Docker's classic builder, which every version has.
        """
        mine = {
            "DOCKER_HOST": f"unix://{self.socket}",
            "DOCKER_CONFIG": str(self.socket.with_name("client")),
            "DOCKER_BUILDKIT": "0",
            "COMPOSE_DOCKER_CLI_BUILD": "0",
        }
        return os.environ | mine | more

    def docker(self, *arguments: str, seconds_max: float = CALL_SECONDS_MAX) -> str:
        """The output of a `docker` command. An error fails the test."""
        return self.call("docker", *arguments, seconds_max=seconds_max)

    def call(self, *command: str | Path, seconds_max: float = CALL_SECONDS_MAX, **environment: str) -> str:
        """The standard output of a client of this daemon. An error fails the test."""
        run = completed(
            command,
            stdin=subprocess.DEVNULL,
            errors="replace",
            timeout=seconds_max,
            env=self.environment(**environment),
        )
        if run.returncode != 0:
            output = f"{run.stdout}\n{run.stderr}"[-5000:]
            pytest.fail(f"{' '.join(map(str, command))}: exit {run.returncode}\n{output}")
        return run.stdout

    def in_network(self, *command: str | Path) -> list[str | Path]:
        """The command, run in the network namespace that has the published ports."""
        return self.host.command(*command)

    def left(self) -> dict[str, list[str]]:
        """Containers, volumes and networks, except those that every daemon has."""
        return {
            "containers": self.docker("ps", "--all", "--quiet").split(),
            "volumes": self.docker("volume", "ls", "--quiet").split(),
            "networks": self.docker("network", "ls", "--quiet", "--filter", "type=custom").split(),
        }

    def tidy(self) -> None:
        """Remove what a killed run left behind, and old images."""
        if containers := self.left()["containers"]:
            self.docker("rm", "--force", "--volumes", *containers)
        self.docker("network", "prune", "--force")
        if volumes := self.left()["volumes"]:
            self.docker("volume", "rm", *volumes)
        self.docker("image", "prune", "--force", "--filter", f"until={UNUSED_IMAGES_KEPT}")


@contextmanager
def images_folder() -> Iterator[Path]:
    """The daemon's data folder, locked for this test run."""
    cache = CACHE / "docker"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield cache / "data"


@contextmanager
def building(images: Path) -> Iterator[Daemon]:
    """Run a daemon for builds within this block."""
    with network() as own_network:
        host = own_network.host(1)
        with _uplink(host), running_daemon(images, host, "--bridge=none", "--iptables=false") as daemon:
            daemon.tidy()
            yield daemon


@contextmanager
def _uplink(host: Host) -> Iterator[None]:
    """Let the host reach what this machine's programs reach. An ordinary process relays its connections."""
    program = installed("slirp4netns", "slirp4netns")
    options = ("--configure", "--mtu=65520", f"--cidr={UPLINK}", "--disable-host-loopback", "--netns-type=path")

    def is_ready() -> bool:
        return "default" in output_of(host.command("ip", "route"))

    with tempfile.TemporaryDirectory(prefix="peerd-tests-") as folder:
        command = [program, *options, host.namespace_file, "uplink"]
        with running("slirp4netns", command, Path(folder, "log"), ready=is_ready, package="slirp4netns"):
            yield


@contextmanager
def serving(images: Path) -> Iterator[Daemon]:
    """Run a daemon for containers within this block. They have no network access except to each other."""
    with network() as own_network, running_daemon(images, own_network.host(1)) as daemon:
        yield daemon


@contextmanager
def running_daemon(images: Path, host: Host, *options: str) -> Iterator[Daemon]:
    need_root()
    dockerd = installed("dockerd", "docker.io")
    installed("docker", "docker.io")
    # The path must be short: a socket's path may have 107 bytes.
    with tempfile.TemporaryDirectory(prefix="peerd-dk-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        socket = folder / "sock"
        configuration = folder / "daemon.json"
        configuration.write_text("{}")  # Instead of this machine's configuration.
        command = [
            "unshare", "--pid", "--mount-proc", "--fork", "--kill-child", "--",
            # It would use the machine's containerd if it saw that socket in /run.
            *discarding_changes("/etc", "/opt"),
            "sh", "-c", f'echo nameserver {UPLINK_NAME_SERVER} >/etc/resolv.conf && exec "$@"', "sh",
            dockerd,
            f"--host=unix://{socket}",
            f"--config-file={configuration}",
            f"--data-root={images}",
            f"--exec-root={folder / 'exec'}",
            f"--pidfile={folder / 'pid'}",
            "--exec-opt=native.cgroupdriver=cgroupfs",
            "--cgroup-parent=/",  # Otherwise all containers together get the CPU time of one other test.
            "--log-level=warn",
            *options,
        ]  # fmt: skip

        def is_ready() -> bool:
            ping = ["docker", "--host", f"unix://{socket}", "version"]
            try:
                return subprocess.run(ping, check=False, capture_output=True, timeout=10).returncode == 0
            except subprocess.TimeoutExpired:  # It accepts connections before it can answer them.
                return False

        with running(
            "dockerd", host.command(*command), folder / "log", ready=is_ready, package="util-linux"
        ) as program:
            try:
                yield Daemon(socket, host, program)
            finally:
                # Signal the child of unshare, which is the daemon: unshare itself ignores signals.
                children = Path(f"/proc/{program.pid}/task/{program.pid}/children")
                for child in children.read_text().split() if program.runs else ():
                    os.kill(int(child), signal.SIGTERM)
