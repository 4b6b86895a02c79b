"""The advice of a drill in cases that are slow to bring about on real nodes."""

import pytest

from app.api.models import RegistryVerdict, SimulatedPull
from app.drill.report import report_of
from app.drill.run import Check, Results
from app.drill.workloads import inventory_of
from tests.drill.kubectl import node, owned, pod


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


@pytest.mark.parametrize(("peerd_on", "obstacle"), [("node-1", None), ("node-2", "no_peerd"), (None, None)])
def test_workload_on_a_node_without_peerd_would_fail(peerd_on: str | None, obstacle: str | None) -> None:
    own = [owned(pod("peerd-x", "reg.test/peerd:1", nodeName=peerd_on), "DaemonSet", "peerd", app="peerd")]
    inventory = inventory_of([node(), node("node-2"), pod("web", "reg.test/app:v1"), *(own if peerd_on else [])])
    ((pull,),) = inventory.pulls.values()
    verdict = RegistryVerdict(outcome="accepted", error=None, fetched_bytes=0)
    results = Results({Check(pull.image, None): verdict}, {pull: SimulatedPull(obstacle=None, nodes=2)}, [])
    (workload,) = report_of(inventory, results).workloads
    assert (workload.starts, workload.images[0].obstacle) == (obstacle is None, obstacle)


def test_label_of_an_ordinary_pod_says_nothing_about_where_peerd_runs() -> None:
    labelled = owned(pod("other", "reg.test/other:v1", nodeName="node-2"), "StatefulSet", "other", app="peerd")
    inventory = inventory_of([node(), node("node-2"), pod("web", "reg.test/app:v1"), labelled])
    assert [pull.lacks_peerd for pulls in inventory.pulls.values() for pull in pulls] == [False]
