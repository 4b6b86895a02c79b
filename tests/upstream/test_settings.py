"""Which hosts the settings of a node allow."""

import pytest

from app.errors import UpstreamForbidden
from app.settings import load_settings
from app.upstream.config import RegistryNames, upstream_config

HUB = "huggingface.co"


def test_default_hub_is_forbidden_with_deny_unlisted() -> None:
    config = upstream_config(load_settings({"upstream_deny_unlisted": True}, {}), {})
    with pytest.raises(UpstreamForbidden, match="not listed"):
        RegistryNames(config).policy.check_host(HUB, 443)


def test_hub_in_options_is_allowed() -> None:
    config = upstream_config(load_settings({"upstream_deny_unlisted": True}, {"PEERD_HUB": f"hf=https://{HUB}"}), {})
    assert RegistryNames(config).policy.is_listed(HUB, 443)


def test_network_in_options_is_allowed() -> None:
    config = upstream_config(load_settings({"upstream_allow": ("10.0.0.0/8", "FD00::/8")}, {}), {})
    policy = RegistryNames(config).policy
    assert [policy.is_listed(host, 9000) for host in ("10.1.2.3", "fd00::7", "11.1.2.3")] == [True, True, False]
