"""Probes nodes as the kubelet would with the chart's liveness probe.

Each probe opens a new connection, and fails unless a whole response with a status from 200 to 399 arrives within the
timeout. Probes begin once per period, but never overlap (`pkg/probe/http` and `pkg/kubelet/prober/worker.go`).
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Self

from tests.helm.chart import render, serve_of
from tests.support.wire import End, Wire

Connect = Callable[[], Wire]


@dataclass(frozen=True)
class Probe:
    """An HTTP probe. The kubelet restarts a container after `failure_threshold` failures in a row."""

    path: str
    port: int
    period_seconds: float
    timeout_seconds: float
    failure_threshold: int

    @classmethod
    def of_chart(cls) -> Self:
        """Return the liveness probe of the chart with its default values."""
        probe = serve_of(render())["livenessProbe"]
        request = probe["httpGet"]
        return cls(
            request["path"], request["port"], probe["periodSeconds"], probe["timeoutSeconds"], probe["failureThreshold"]
        )


@dataclass
class Results:
    """The probes of one node so far. `slowest_seconds` includes probes that ended at their timeout."""

    count: int = 0
    failures_in_a_row: int = 0
    most_failures_in_a_row: int = 0
    slowest_seconds: float = 0.0

    def add(self, seconds: float, *, has_passed: bool) -> None:
        """Count a probe that took this long."""
        self.failures_in_a_row = 0 if has_passed else self.failures_in_a_row + 1
        self.most_failures_in_a_row = max(self.most_failures_in_a_row, self.failures_in_a_row)
        self.slowest_seconds = max(self.slowest_seconds, seconds)
        self.count += 1


@contextmanager
def probing(probe: Probe, nodes: Sequence[Connect]) -> Iterator[list[Results]]:
    """Probe each node within this block. The first probes are spread over a period, like those of separate kubelets."""
    results = [Results() for _ in nodes]
    has_ended = threading.Event()

    def repeat(number: int) -> None:
        pause = probe.period_seconds * number / len(nodes)
        while not has_ended.wait(pause):
            began = time.monotonic()
            is_healthy = _is_healthy(probe, nodes[number])
            seconds = time.monotonic() - began
            results[number].add(seconds, has_passed=is_healthy and seconds <= probe.timeout_seconds)
            pause = max(0.0, probe.period_seconds - seconds)

    with ThreadPoolExecutor(len(nodes)) as threads:
        workers = [threads.submit(repeat, number) for number in range(len(nodes))]
        try:
            yield results
        finally:
            has_ended.set()
    for worker in workers:
        worker.result()


def _is_healthy(probe: Probe, connect: Connect) -> bool:
    try:
        with connect() as wire:
            wire.allow_silence(probe.timeout_seconds)
            reply = wire.ask(probe.path, headers={"Connection": "close"})
    except OSError, EOFError:
        return False
    return HTTPStatus.OK <= reply.status < HTTPStatus.BAD_REQUEST and reply.end is End.WHOLE
