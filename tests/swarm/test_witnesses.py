"""Which nodes are asked what upstream has answered about some content."""

import time
from unittest.mock import AsyncMock, Mock

import pytest

from app.calls.witnesses import NodeWitnesses
from app.consent.rule import Report
from app.content.key import ContentKey
from app.swarm.policy import Delays, Roster
from tests.swarm.members import NAME, members


@pytest.mark.parametrize(
    ("delay", "thorough", "has_reports"),
    [
        pytest.param(0.1, False, True, id="a healthy cluster saves upstream a request"),
        pytest.param(2.0, False, False, id="an overloaded one is not asked for that"),
        pytest.param(2.0, True, True, id="but it is in an outage"),
    ],
)
async def test_overload_ends_only_optional_requests(delay: float, thorough: bool, has_reports: bool) -> None:
    me, holder = members(2)
    client = Mock(delays=Delays(time.monotonic), call=AsyncMock(return_value=Report()))
    for _ in range(8):
        client.delays.add(delay)
    peers = Mock(holders=lambda *_: [holder], first=lambda found, ask: ask(found[0]))
    witnesses = NodeWitnesses(peers, lambda: Roster.of(me, [holder]), client)
    reports = await witnesses.reports(ContentKey("url:a"), NAME, "registry.test", thorough=thorough)
    assert bool(reports) is has_reports
