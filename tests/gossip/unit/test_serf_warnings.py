"""Repeated warnings of a Serf agent, for example while UDP is blocked between nodes."""

import pytest

from peerd_gossip.membership.serf_agent import REPEAT_S, WARNINGS_MAX, log_line
from peerd_gossip.throttle import Throttle
from tests.support.clock import Clock

UDP = "[WARN] memberlist: Was able to connect to {} but other probes failed, network may be misconfigured"


def test_repeated_warning_is_logged_every_ten_minutes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("WARNING")
    clock = Clock()
    warnings = Throttle(REPEAT_S, WARNINGS_MAX, clock)
    for second in range(int(2 * REPEAT_S)):
        clock.now = float(second)
        line = f"2026/01/02 03:{second // 60:02}:{second % 60:02} " + UDP.format(f"node-{'ab'[second % 2]}.17{second}")
        log_line(line, warnings)
    assert caplog.messages == [
        f"serf agent: 2026/01/02 03:00:00 {UDP.format('node-a.170')}",
        f"serf agent: 2026/01/02 03:10:00 {UDP.format('node-a.17600')}; 599 more before",
    ]


def test_different_warning_is_logged_at_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    warnings = Throttle(REPEAT_S, WARNINGS_MAX, Clock())
    for line in (
        UDP.format("node-a.17"),
        UDP.format("node-a.17"),
        "[ERR] memberlist: Failed to send ping: no route to host",
        "[INFO] serf: EventMemberJoin: node-a.17 10.0.0.1",
        "[WARN] agent: error joining: no route to host",
    ):
        log_line(f"2026/01/02 03:04:05 {line}", warnings)
    assert [record.levelname for record in caplog.records] == ["WARNING", "DEBUG", "WARNING", "DEBUG", "DEBUG"]
