"""The advice of a drill in cases that are slow to bring about on real nodes."""

import pytest

from app.api.models import RegistryVerdict, SimulatedPull
from app.drill.report import report_of
from app.drill.run import Check, Results
from app.drill.workloads import inventory_of
from tests.drill.kubectl import node, pod


@pytest.mark.parametrize(
    ("fetched_bytes", "step"), [(0, "run the drill with --fetch"), (1, "add the image to peerd.keep")]
)
def test_download_that_the_cache_has_evicted_is_not_advised_again(fetched_bytes: int, step: str) -> None:
    inventory = inventory_of([node(), pod("web", "reg.test/app:v1")])
    ((pull,),) = inventory.pulls.values()
    verdict = RegistryVerdict(outcome="accepted", error=None, fetched_bytes=fetched_bytes)
    simulated = SimulatedPull(obstacle="missing_layers", nodes=0)
    report = report_of(inventory, Results({Check(pull.image, None): verdict}, {pull: simulated}, []))
    assert report.workloads[0].images[0].step == step
