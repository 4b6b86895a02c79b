"""A real Prometheus that scrapes every second, with accelerated rules of deploy/prometheus."""

import json
import re
import subprocess
import threading
import urllib.parse
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.containerd.network import Host
from tests.support import yaml_texts
from tests.support.needs import installed
from tests.support.nodes import Node
from tests.support.ports import free_port
from tests.support.program import Program
from tests.support.wire import Wire

ROOT = Path(__file__).parents[2]
RULES = ROOT / "deploy/prometheus/alerts.yaml"

FASTER = 60
"""Windows and `for` in the rules are this many times shorter: seconds instead of minutes. Scrapes are as many times
more frequent."""

HOLDS_WITHIN_SECONDS = 180.0
"""Several times the longest wait in the rules, because windows fill slowly on a busy machine."""

LOOK_SECONDS = 0.25
"""The pause between two looks at the alerts, which change once a second."""

_WINDOW = re.compile(r"\[(\d+)([mh])\]")
_DURATION = re.compile(r"^(\d+)([mh])$")
_SECONDS = {"m": 60, "h": 3600}


def rules() -> list[dict[str, Any]]:
    """The recording rules and alerts of all groups."""
    return [rule for group in yaml_texts.parse(RULES.read_text())["groups"] for rule in group["rules"]]


def alerts() -> dict[str, dict[str, Any]]:
    """The alerts, by name."""
    return {rule["alert"]: rule for rule in rules() if "alert" in rule}


def accelerated_rules() -> dict[str, Any]:
    """The rules file, accelerated by `FASTER`."""

    def seconds(match: re.Match[str]) -> str:
        count, rest = divmod(int(match[1]) * _SECONDS[match[2]], FASTER)
        assert count, "the window or wait is too short for tests"
        assert not rest, match[0]
        return f"{count}s"

    accelerated: dict[str, Any] = yaml_texts.parse(RULES.read_text())
    for group in accelerated["groups"]:
        for rule in group["rules"]:
            rule["expr"] = _WINDOW.sub(lambda match: f"[{seconds(match)}]", rule["expr"])
            if "for" in rule:
                rule["for"] = _DURATION.sub(seconds, rule["for"])
    return accelerated


def promtool(*arguments: str | Path, given: bytes = b"") -> str:
    """The output of promtool. An error fails the test."""
    command = [installed("promtool", "prometheus"), *arguments]
    run = subprocess.run(command, check=False, capture_output=True, input=given, timeout=60)
    output = (run.stdout + run.stderr).decode()
    assert run.returncode == 0, output
    return output


@dataclass
class Prometheus:
    """A running Prometheus."""

    program: Program
    port: int
    targets: Path
    host: Host | None
    _scraped: dict[str, list[Node]] = field(default_factory=dict)
    _writing: threading.Lock = field(default_factory=threading.Lock)

    def scrape(self, job: str, nodes: Sequence[Node]) -> None:
        """Also scrape these nodes, as the cluster `job`. Waits until each was scraped."""
        with self._writing:
            self._scraped[job] = list(nodes)
            groups = [
                {"targets": [node.netloc for node in nodes], "labels": {"job": job}}
                for job, nodes in self._scraped.items()
            ]
            new = self.targets.with_suffix(".new")
            new.write_text(json.dumps(groups))
            new.replace(self.targets)  # Atomically, because Prometheus may read the file at any time.
        self.wait_until(lambda: len(self.query(f'up{{job="{job}"}} == 1')) == len(nodes), f"scraping all of {job}")
        # Without nodes, this alert may have fired before.
        self.wait_until(lambda: "PeerdAbsent" not in self.alerts(job), "clearing PeerdAbsent")

    def query(self, expression: str) -> list[dict[str, Any]]:
        """The current samples of an expression."""
        result: list[dict[str, Any]] = self._ask("query", query=expression)["result"]
        return result

    def alerts(self, job: str, *, states: Sequence[str] = ("firing",)) -> set[str]:
        """Names of the alerts that fire for a cluster, or without a cluster."""
        return {
            alert["labels"]["alertname"]
            for alert in self._ask("alerts")["alerts"]
            if alert["labels"].get("job", job) == job and alert["state"] in states
        }

    def rules(self) -> list[dict[str, Any]]:
        """The state of each rule."""
        return [rule for group in self._ask("rules")["groups"] for rule in group["rules"]]

    def wait_until(self, holds: Callable[[], bool], what: str, *, pause: float = LOOK_SECONDS) -> None:
        """`Program.wait_until`, often enough for short alerts. A failure shows the alerts' states."""
        try:
            self.program.wait_until(holds, what, seconds=HOLDS_WITHIN_SECONDS, pause=pause)
        except pytest.fail.Exception as failure:
            if self.program.runs:
                failure.add_note(
                    str({(one["labels"]["alertname"], one["state"]) for one in self._ask("alerts")["alerts"]})
                )
            raise

    def _ask(self, what: str, **arguments: str) -> dict[str, Any]:
        """Raises OSError."""
        connect = partial(Wire, "127.0.0.1", self.port)
        with self.host.inside(connect) if self.host else connect() as wire:
            reply = wire.ask(f"/api/v1/{what}?{urllib.parse.urlencode(arguments)}")
        if reply.status != 200:
            raise OSError(f"Prometheus answered {reply.status}: {reply.body!r}")
        data: dict[str, Any] = json.loads(reply.body)["data"]
        return data


@contextmanager
def running_prometheus(folder: Path, host: Host | None = None) -> Iterator[Prometheus]:
    """Run Prometheus within this block, on this machine or on a host of a test network."""
    (folder / "alerts.yaml").write_text(json.dumps(accelerated_rules()))  # JSON is YAML.
    targets = folder / "targets.json"
    targets.write_text("[]")
    discovery = {"files": [str(targets)], "refresh_interval": "1s"}
    config = {
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yaml"],
        "scrape_configs": [
            {"job_name": "nodes", "metrics_path": "/metrics/prometheus", "file_sd_configs": [discovery]},
        ],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))
    port = free_port()
    command = [
        installed("prometheus", "prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--log.level=warn",
    ]

    def ready() -> bool:
        try:
            return prometheus.query("vector(1)") != []
        except OSError, EOFError:
            return False

    started = host.command(*command) if host else command
    program = Program("prometheus", started, folder / "prometheus.log", ready=ready)
    prometheus = Prometheus(program, port, targets, host)
    try:
        program.wait_until_ready()
        yield prometheus
    finally:
        program.end()
