"""Node objects on which peerd cannot run. They are ready and have much room, but no kubelet starts their pods."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

from tests.e2e.cluster import Cluster
from tests.helm.chart import Document
from tests.helm.scheduling import FOREIGN_NODES

_HEARTBEAT_SECONDS = 10


@contextmanager
def foreign_nodes(cluster: Cluster) -> Iterator[None]:
    """Within this block, the cluster also has a Fargate, an EKS Auto Mode, a virtual and a Windows node."""
    cluster.create(*map(_node, FOREIGN_NODES))
    is_over = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        heartbeats = thread.submit(_renew_leases, cluster, is_over)
        try:
            cluster.wait_until(lambda: _have_only_their_own_taints(cluster), "the foreign nodes count as ready")
            yield
        finally:
            is_over.set()
            for name in FOREIGN_NODES:
                cluster.delete_node(name)
        heartbeats.result()


def _node(name: str) -> Document:
    labels, taint = FOREIGN_NODES[name]
    room = {"cpu": "1000", "memory": "1Ti", "ephemeral-storage": "1Ti", "pods": "1000"}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": labels | {"kubernetes.io/hostname": name}},
        "spec": {"taints": [taint]},
        "status": {"capacity": room, "allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]},
    }


def _have_only_their_own_taints(cluster: Cluster) -> bool:
    return all(cluster.get(f"node {name}")["spec"]["taints"] == [taint] for name, (_, taint) in FOREIGN_NODES.items())


def _renew_leases(cluster: Cluster, is_over: threading.Event) -> None:
    """Send the nodes' heartbeats. Otherwise they would become unreachable, and the uninstall skips such nodes."""
    while not is_over.wait(_HEARTBEAT_SECONDS):
        spec = {"renewTime": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"}
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": spec}
        leases = "\n".join(json.dumps(lease | {"metadata": {"name": name}}) for name in FOREIGN_NODES)
        cluster.shell("kubectl -n kube-node-lease apply --server-side --filename - --output json", given=leases)
