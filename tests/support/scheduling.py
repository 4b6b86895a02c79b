"""Distributes the test files among processes, so that the cores are neither idle nor overloaded.

Many tests wait for a node's time-outs and need almost no CPU time. More processes use that time, but if all of them ran
busy tests, nodes would be too slow for their time-outs. So the processes beyond two for each core only get files that
mostly wait.
"""

import os

from xdist.scheduler.loadfile import LoadFileScheduling
from xdist.workermanage import WorkerController

BUSY_MAX = 2 * len(os.sched_getaffinity(0))

WAITING = (
    "tests/containerd/test_fresh_tags.py",
    "tests/metrics/test_dashboard_and_alerts.py",
    "tests/consent/test_properties.py",
    "tests/consent/test_cluster.py",
    "tests/helm/test_commands.py",
    "tests/containerd/test_faulty_upstreams.py",
    "tests/kubernetes/test_nodes.py",
    "tests/integration/test_limits.py",
    "tests/integration/test_broken_bodies.py",
    "tests/hub/test_repositories.py",
    "tests/integration/test_slow_members.py",
    "tests/hub/test_mirrors.py",
    "tests/gossip/integration/test_serf_nodes.py",
    "tests/integration/test_mirror.py",
    "tests/hub/test_memory.py",
    "tests/hub/test_outage.py",
    "tests/integration/test_serf_cluster.py",
)
"""The long files that mostly wait, longest first."""


class Scheduling(LoadFileScheduling):
    """As `--dist loadfile`, but `WAITING` is left to the additional processes as long as there are other files."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        waiting = [file for file in WAITING if file in self.workqueue]
        others = [file for file in self.workqueue if file not in WAITING]
        if self.nodes.index(node) >= BUSY_MAX:
            files = waiting
        else:
            files = others + waiting if len(self.nodes) > BUSY_MAX else waiting + others
        if files:
            self.workqueue.move_to_end(files[0], last=False)
            super()._assign_work_unit(node)
        else:
            node.shutdown()
