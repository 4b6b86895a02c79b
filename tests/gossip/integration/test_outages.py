"""Log messages about unreachable nodes."""

import socket

import pytest

from peerd_gossip import PeerUnavailable
from peerd_gossip.member import join_address
from peerd_gossip.transport.outages import OUTAGES_MAX, PAUSE_S_MAX, WARN_AFTER_S, WARNINGS_MAX, Outages
from tests.gossip.nodes import running_transport
from tests.support.clock import Clock
from tests.support.ports import free_port


class TestOutages:
    """Outages on its own, with a clock that the test advances."""

    def setup_method(self) -> None:
        self.clock = Clock()
        self.outages = Outages(clock=self.clock)

    def fail(self, address: str, *, seconds: float = WARN_AFTER_S) -> None:
        """Fail once a second."""
        for _ in range(round(seconds) + 1):
            self.outages.failed(address, "no route to host", name="node-b")
            self.clock.now += 1

    def test_one_warning_after_a_minute_and_one_line_after_recovery(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level("INFO")
        self.fail("10.0.0.2:5002", seconds=WARN_AFTER_S - 1)
        assert not caplog.messages
        self.fail("10.0.0.2:5002", seconds=1000)
        assert caplog.messages == ["node-b at 10.0.0.2:5002 has been unreachable for 60 s: no route to host"]
        self.outages.answered("10.0.0.2:5002")
        self.outages.answered("10.0.0.2:5002")
        assert caplog.messages[1:] == ["10.0.0.2:5002 is reachable again after 1061 s"]

    def test_no_warning_for_restarts_and_rare_failures(self, caplog: pytest.LogCaptureFixture) -> None:
        for _ in range(5):
            self.fail("10.0.0.2:5002", seconds=30)
            self.outages.answered("10.0.0.2:5002")
        for _ in range(5):
            self.outages.failed("10.0.0.2:5002", "refused")
            self.clock.now += PAUSE_S_MAX + 1
        assert not caplog.messages

    def test_no_warning_for_a_node_that_left_until_its_address_answers(self, caplog: pytest.LogCaptureFixture) -> None:
        self.outages.suppress("10.0.0.2:5002")
        self.fail("10.0.0.2:5002", seconds=1000)
        assert not caplog.messages
        self.outages.answered("10.0.0.2:5002")
        self.fail("10.0.0.2:5002")
        assert len(caplog.messages) == 1

    def test_each_outage_of_a_node_is_logged(self, caplog: pytest.LogCaptureFixture) -> None:
        for _ in range(2 * WARNINGS_MAX):
            self.fail("10.0.0.2:5002")
            self.outages.answered("10.0.0.2:5002")
        assert sum("has been unreachable" in message for message in caplog.messages) == 2 * WARNINGS_MAX

    def test_number_of_warnings_is_limited(self, caplog: pytest.LogCaptureFixture) -> None:
        for now in (0, WARN_AFTER_S):
            self.clock.now = now
            for number in range(OUTAGES_MAX + 10):
                self.outages.failed(f"10.0.{number >> 8}.{number & 255}:5002", "timed out")
        assert len(caplog.messages) == WARNINGS_MAX
        assert caplog.messages[-1].endswith("; further warnings of this kind are suppressed for now")


@pytest.mark.system
async def test_warning_names_address_and_reason(caplog: pytest.LogCaptureFixture) -> None:
    """One address where nothing listens, and one whose listener never answers."""
    caplog.set_level("INFO")
    async with running_transport("127.0.0.1", "a") as (transport, _, _):
        clock = Clock()
        transport._outages = Outages(clock=clock)
        with socket.create_server(("127.0.0.2", 0)) as silent:
            addresses = [f"127.0.0.3:{free_port('127.0.0.3')}", join_address(*silent.getsockname())]
            for now in (0, WARN_AFTER_S):
                clock.now = now
                for address, seconds in zip(addresses, (60, 0.5), strict=True):
                    with pytest.raises(PeerUnavailable):
                        await transport.greet(address, "b", timeout_s=seconds)
        refused, silence = caplog.messages
        assert refused.startswith(f"b at {addresses[0]} has been unreachable for 60 s: ")
        assert "Connection refused" in refused
        assert silence == f"b at {addresses[1]} has been unreachable for 60 s: it did not answer in time"
        # On another host, because it could get the silent listener's port, to which gRPC delays new connections.
        async with running_transport("127.0.0.4", "b") as (_, _, member):
            transport._outages.failed(member.gossip_addr, "refused")
            clock.now += WARN_AFTER_S
            transport._outages.failed(member.gossip_addr, "refused")
            await transport.greet(member.gossip_addr, "b", timeout_s=60)
        assert caplog.messages[-1] == f"{member.gossip_addr} is reachable again after 60 s"
