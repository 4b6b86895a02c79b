"""The finding about pulls that wait for peerd's own CPU time."""

import math

import pytest

from app.concurrency.cpu_time import limit_cores
from app.doctor import bypass_causes
from app.doctor.cpu import ENOUGH_CORES, WINDOW_SECONDS, CpuShortage, cause_and_advice
from app.download.wait_cause import CPU, UPSTREAM, WaitCause
from app.errors import Starved
from app.pull_tracker.record import Bytes, Pull
from tests.support.clock import Clock


def pull(wait: WaitCause = CPU, seconds: float = 4.0, sent: int = 100) -> Pull:
    """It takes a second longer than it waits."""
    times = {"began_at": 0, "seconds": seconds + 1, "waited_seconds": seconds}
    return Pull(image="r.test/a", registry="r.test", bytes=Bytes(peer=sent), waited_for=wait, **times)


@pytest.mark.parametrize(
    ("limit", "value"),
    [(math.inf, "requests"), (2.0, "requests"), (0.2, "limits")],
    ids=["no limit", "a generous limit", "a low limit"],
)
def test_finding_names_the_value_to_raise(limit: float, value: str) -> None:
    shortage = CpuShortage("a", lambda: limit)
    shortage.pulled(pull(seconds=20))
    (finding,) = shortage.findings()
    assert (finding.subject, finding.verdict) == ("node a", "warning")
    assert f"peerd.resources.{value}.cpu" in finding.line


@pytest.mark.parametrize(
    ("pulls", "is_finding"),
    [
        pytest.param([], False, id="no pulls"),
        pytest.param([pull()], False, id="one short wait"),
        pytest.param(2 * [pull()], True, id="repeated waits"),
        pytest.param(2 * [pull()] + 10 * [pull(UPSTREAM)], False, id="rare waits"),
        pytest.param(2 * [pull()] + 200 * [pull(UPSTREAM, sent=0)], True, id="among checks of a tag"),
        pytest.param(10 * [pull(WaitCause("limit", "--download-limit"))], False, id="a bandwidth limit"),
    ],
)
def test_only_frequent_waits_are_a_finding(pulls: list[Pull], is_finding: bool) -> None:
    shortage = CpuShortage("a", lambda: math.inf)
    for one in pulls:
        shortage.pulled(one)
    assert bool(shortage.findings()) is is_finding


def test_finding_ends_by_itself() -> None:
    clock = Clock()
    shortage = CpuShortage("a", lambda: math.inf, clock)
    shortage.pulled(pull(seconds=20))
    clock.now += WINDOW_SECONDS - 1
    assert shortage.findings()
    clock.now += 2
    assert shortage.findings() == []


def test_finding_after_stepping_aside_names_the_request_and_the_cover_for_outages() -> None:
    cause = bypass_causes.of_error("r.test", Starved("no time"), [])
    assert "cannot serve them in an outage" in cause.why
    assert cause.advice == cause_and_advice(is_throttled=limit_cores() < ENOUGH_CORES)[1]
    assert "request to 750m" in cause_and_advice(is_throttled=False)[1]
