"""Tags of registries that containerd reaches more easily than peerd, pulled like a kubelet."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.containerd.entrances import ENTRANCES, Entrance, Site, old_tags, pull, running_site
from tests.containerd.releases import Programs, containerd_1, containerd_2, with_releases
from tests.support.seeds import sized

# In the short form, test_stopped_registry.py pulls through these entrances with the other release.
pytestmark = [pytest.mark.system, with_releases(containerd_1, *sized([], soak=[containerd_2]))]


@pytest.fixture(scope="module")
def site(programs: Programs, new_folder: Callable[[], Path]) -> Iterator[Site]:
    with running_site(new_folder(), programs) as site:
        yield site


def check_two_versions(site: Site, entrance: Entrance) -> None:
    machine = site.fleet.machines[0]
    for version in ("old", "new"):
        image = site.push(entrance, version)
        assert pull(machine, entrance) == str(image.config), entrance
        served = f"GET /v2/app{entrance.port}/blobs/{image.layers[0]} 200 served"
        if entrance.is_proxied:
            assert machine.node.program.logged(served) == []
        else:
            machine.node.program.wait_for_log(served)


def test_next_pull_after_a_push_gets_the_new_image(site: Site) -> None:
    """All entrances at a time, because most of these pulls wait for time-outs."""
    with ThreadPoolExecutor(len(ENTRANCES)) as threads:
        list(threads.map(partial(check_two_versions, site), ENTRANCES.values()))
    assert old_tags(site.fleet.machines[0]) == 0
