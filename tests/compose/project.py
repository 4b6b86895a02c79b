"""Runs docker-compose.yml on a test daemon."""

import json
import shlex
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.compose.daemon import Daemon
from tests.support.commands import completed, skopeo_command
from tests.support.needs import installed
from tests.support.seeds import sized
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
REGISTRY_PUBLISHED = "127.0.0.1:5500"
PROMETHEUS_PUBLISHED = "http://127.0.0.1:9090"
NODES = {f"node{number}": f"http://127.0.0.1:3000{number}" for number in (1, 2, 3)}
"""The nodes with a published port."""

FILES = (ROOT / "docker-compose.yml", *sized([ROOT / "tests/compose/rare_checks.yml"], soak=[]))

HOLDS_WITHIN_SECONDS = 240.0


class Project:
    """The containers of docker-compose.yml."""

    name = "peerdtest"

    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon
        self._replacements: dict[str, str] = {}
        installed("docker-compose", "docker-compose")

    def compose(self, *arguments: str, seconds_max: float = 120) -> str:
        """Run docker-compose."""
        files = [*(f"--file={file}" for file in FILES), "--project-directory", str(ROOT)]
        return self.daemon.call(
            "docker-compose", "--project-name", self.name, *files, *arguments, seconds_max=seconds_max
        )

    def replace(self, text: str, replacement: str) -> None:
        """Replace a text in all later commands, for things that tests do not have."""
        self._replacements[text] = replacement

    def run_in_terminal(self, line: str) -> str:
        """Run a command in a terminal in the project's folder, and wait until all containers are healthy."""
        for text, replacement in self._replacements.items():
            line = line.replace(text, replacement)
        terminal = ["script", "--quiet", "--return", "--command", f"bash -euc {shlex.quote(line)}", "/dev/null"]
        printed = self.daemon.call(
            *self.daemon.in_network("env", "--chdir", ROOT, *terminal),
            COMPOSE_PROJECT_NAME=self.name,
            COMPOSE_FILE=":".join(map(str, FILES)),
            seconds_max=240,
        )
        self.wait_until(lambda: not self._unhealthy(), self._health)
        return printed

    def build(self) -> None:
        """Build the image as the file says. Requires a daemon for builds."""
        extra = ["--file", str(ROOT / "tests/compose/build_network.yml")]
        self.compose(*extra, "build", seconds_max=900)

    def up(self, *arguments: str) -> None:
        """Start containers, and wait until those with a health check are healthy."""
        self.compose("up", "--detach", "--no-build", *arguments)
        self.wait_until(lambda: not self._unhealthy(), self._health)

    def down(self) -> None:
        self.compose("--profile", "monitoring", "down", "--volumes")

    def execute(self, service: str, *command: str, index: int = 1) -> str:
        """Run a command in a service's container and return its output."""
        # Not `docker-compose exec`, whose start takes a second of CPU time.
        return self.daemon.docker("exec", f"{self.name}_{service}_{index}", *command)

    def pull(self, service: str, image: str, *, index: int = 1) -> dict[str, Any]:
        """Pull an image through a node with `peerd pull`, and return the result."""
        (pulled,) = json.loads(self.execute(service, "peerd", "pull", "--json", image, index=index))["pulled"]
        assert pulled["verified"]
        assert sum(pulled["bytes_by_source"].values()) == pulled["size_bytes"]
        return dict(pulled)

    def get(self, url: str) -> Any:
        """The JSON document at a published port. Raises OSError."""

        def answer() -> Any:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
                return json.load(response)

        return self.daemon.host.inside(answer)

    def status(self, node: str) -> dict[str, Any]:
        """The status of one of `NODES`."""
        return dict(self.get(f"{NODES[node]}/api/v1/status"))

    def wait_for_members(self, count: int, *services: str) -> None:
        """Wait until each of these nodes knows `count` live members."""

        def known() -> list[int]:
            return [self.status(service)["members"]["alive"] for service in services]

        self.wait_until(lambda: known() == [count] * len(services), lambda: f"{services} know {known()} members")

    def push(self, layout: Path, tag: str, name: str) -> None:
        """Push an image from a layout to the registry through its published port."""
        command = self.daemon.in_network(
            *skopeo_command(), "copy", "--quiet", "--all", "--dest-tls-verify=false",
            f"oci:{layout}:{tag}", f"docker://{REGISTRY_PUBLISHED}/{name}",
        )  # fmt: skip
        run = completed(command, timeout=120)
        assert run.returncode == 0, run.stderr

    def exit_codes(self) -> dict[str, int]:
        """The exit codes of all containers, by name."""
        names = self.daemon.docker("ps", "--all", "--format", "{{.Names}}").split()
        codes = self.daemon.docker("inspect", "--format", "{{.State.ExitCode}}", *names).split()
        return {name: int(code) for name, code in zip(names, codes, strict=True)}

    def wait_until(self, holds: Callable[[], bool], reason_of_failure: Callable[[], str]) -> None:
        """`waiting.wait_until`, which shows the reason of a failure and the latest logs."""

        def explain() -> str:
            return f"{reason_of_failure()}\n{self.compose('logs', '--no-color', '--tail=15')[-8000:]}"

        wait_until(holds, seconds=HOLDS_WITHIN_SECONDS, pause=1.0, explain=explain)

    def _health(self) -> str:
        """What the latest health checks of these containers have printed."""
        names = [line.split()[0] for line in self._unhealthy()]
        return "not healthy: " + self.daemon.docker("inspect", "--format", "{{.Name}} {{json .State.Health}}", *names)

    def _unhealthy(self) -> list[str]:
        """Names and states of running containers whose health check does not succeed."""
        lines = self.daemon.docker("ps", "--format", "{{.Names}}\t{{.Status}}").splitlines()
        return [line for line in lines if "(health: starting)" in line or "(unhealthy)" in line]
