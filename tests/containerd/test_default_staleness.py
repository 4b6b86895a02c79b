"""Which stale tags peerd's entries in a `hosts.toml` accept."""

import tomllib

import pytest

from app.access.checks.tags import Staleness
from app.containerd.mirrors.hosts_toml import Mirror, install
from app.routes.mirror import _staleness
from tests.containerd.folders import MIRROR_URL


@pytest.mark.parametrize(("air_gapped", "expected"), [(False, Staleness.IF_KEPT), (True, Staleness.IN_OUTAGE)])
def test_default_accepts_stale_tags_only_if_kept_or_air_gapped(air_gapped: bool, expected: Staleness) -> None:
    entries = tomllib.loads(install("", Mirror(MIRROR_URL, None)))["host"].values()
    assert [_staleness(one["header"]["Cache-Control"], air_gapped=air_gapped) for one in entries] == [expected] * 2
