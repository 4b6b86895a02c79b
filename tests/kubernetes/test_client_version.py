"""Events are optional. A node without a usable Kubernetes client logs the reason, and serves without them."""

import sys

import pytest
from kubernetes.client.configuration import Configuration

from app.kubernetes.reporting import reporting
from app.settings import Settings

IN_A_POD = {"POD_NAMESPACE": "default", "KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "1"}


def init_of_version_36(_self: Configuration, host: str | None = None) -> None:
    """Has no parameter `proxy`."""


@pytest.mark.parametrize("client", ["too old", "absent"])
async def test_unusable_client_only_disables_events(client: str, monkeypatch, caplog) -> None:
    if client == "too old":
        monkeypatch.setattr(Configuration, "__init__", init_of_version_36)
    else:
        monkeypatch.delitem(sys.modules, "app.kubernetes.api", raising=False)
        monkeypatch.setitem(sys.modules, "kubernetes.client.api_client", None)
    settings = Settings(node_name="node-1")
    async with reporting(settings, IN_A_POD) as reports:
        assert await reports.with_zone(settings) is settings
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "install version 37 or newer" in record.getMessage()
