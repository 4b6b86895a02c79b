"""The fixture that keeps the tests of this folder on loopback, whatever the guard allows."""

import pytest

from app.errors import UpstreamUnavailable
from app.upstream.config import UpstreamConfig
from tests.support.origin import always
from tests.upstream import conftest
from tests.upstream.conversation import response, upstream
from tests.upstream.reading import file


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_other_host_is_recorded_and_not_reached(
    open_source, outside_hosts: list[str], monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    """A server of the test stands for the other host, so that nothing leaves this machine if the fixture breaks."""

    source = await open_source(UpstreamConfig(allow=("*",)))
    async with upstream(always(response(200))) as store:
        monkeypatch.setattr(conftest, "is_this_machine", lambda _host: False)
        with pytest.raises(UpstreamUnavailable):
            await source.stat(file(f"http://{host}:{store.port}/x"))
        assert (set(outside_hosts), store.connections) == ({host}, 0)
    outside_hosts.clear()


@pytest.mark.parametrize("host", ["169.254.169.254", "10.0.0.1", "::ffff:10.0.0.1", "fd00:ec2::254", "a.internal"])
def test_only_loopback_is_this_machine(host: str) -> None:
    assert not conftest.is_this_machine(host)
