"""How errors and the kernel's figures about CPU time reach the record of a pull, and the timeouts for peers."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from app.concurrency.cpu_time import CpuReading
from app.content.location import ManifestInRegistry
from app.content.requester import Requester
from app.download.wait_cause import CPU, UPSTREAM, WaitCause
from app.errors import LoginWanted, UpstreamDenied
from app.observability.metrics import Metrics
from app.pull_tracker import watch
from app.pull_tracker.open_pull import REFUSED
from app.pull_tracker.watch import Pulls
from tests.support.virtual_time import in_virtual_time

TAG = ManifestInRegistry("r.test", "app", "1", requester=Requester.NODE)


@pytest.mark.parametrize(
    ("used", "waited", "cause", "starved_seconds"),
    [pytest.param(0.1, 0.8, CPU, 8, id="a busy node"), pytest.param(0.6, 0.4, UPSTREAM, 0, id="an idle node")],
)
@in_virtual_time
async def test_starvation_is_measured_only_during_a_pull(
    monkeypatch: pytest.MonkeyPatch, used: float, waited: float, cause: WaitCause, starved_seconds: float
) -> None:
    clock = asyncio.get_running_loop().time
    read_cpu = MagicMock(side_effect=lambda: CpuReading(used * clock(), waited * clock()))
    monkeypatch.setattr(watch, "read_cpu", read_cpu)
    monkeypatch.setattr(watch, "time", SimpleNamespace(time=clock, monotonic=clock))
    pulls = Pulls(MagicMock(activity=AsyncMock(return_value=None)), Metrics("a"), is_first_run=False)
    starved: list[float] = []
    pulls.follow_starvation(starved.append)
    async with pulls.watching():
        await asyncio.sleep(60)
        assert not read_cpu.called
        with pulls.request(TAG, resolves=True):
            await asyncio.sleep(10)
            assert pulls.records()[0].waited_for == cause
            assert sum(starved) == pytest.approx(starved_seconds, abs=0.2)
        await asyncio.sleep(60)
        read_cpu.reset_mock()
        await asyncio.sleep(60)
        assert not read_cpu.called


@pytest.mark.parametrize(("kind", "error"), [(LoginWanted, None), (UpstreamDenied, REFUSED)])
def test_challenge_before_a_login_is_no_error(kind: type[UpstreamDenied], error: str | None) -> None:
    pulls = Pulls(MagicMock(), Metrics("a"), is_first_run=False)
    with pytest.raises(kind), pulls.request(TAG, resolves=True):
        raise kind("log in", status=401)
    assert [one.error for one in pulls.records()] == [error]
