"""On which nodes Kubernetes may schedule a pod, by its tolerations and their taints."""

from collections.abc import Sequence

from tests.helm.chart import Document

# The taints of nodes that do not report their status, or report that they are not ready.
UNREACHABLE, NOT_READY = (
    [{"key": f"node.kubernetes.io/{state}", "effect": effect} for effect in ("NoSchedule", "NoExecute")]
    for state in ("unreachable", "not-ready")
)
FULL, CORDONED = (
    {"key": f"node.kubernetes.io/{state}", "effect": "NoSchedule"} for state in ("disk-pressure", "unschedulable")
)


def can_be_scheduled(pod: Document, taints: Sequence[Document]) -> bool:
    """Whether the scheduler may choose a node with these taints (plugin TaintToleration)."""
    tolerations = _with_default_tolerations(pod.get("tolerations", []))
    return all(any(_tolerates(one, taint) for one in tolerations) for taint in taints)


def _with_default_tolerations(tolerations: list[Document]) -> list[Document]:
    """Add the API server's default tolerations, unless there is one for the same taint (DefaultTolerationSeconds)."""
    default_tolerations = [
        {**taint, "operator": "Exists", "tolerationSeconds": 300}
        for taint in (UNREACHABLE[1], NOT_READY[1])
        if not any(
            one.get("key", taint["key"]) == taint["key"] and one.get("effect", "NoExecute") == "NoExecute"
            for one in tolerations
        )
    ]
    return [*tolerations, *default_tolerations]


def _tolerates(toleration: Document, taint: Document) -> bool:
    """The same as `Toleration.ToleratesTaint` of k8s.io/api. The duration is ignored."""
    return (
        toleration.get("effect", taint["effect"]) == taint["effect"]
        and toleration.get("key", taint["key"]) == taint["key"]
        and (toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.get("value", ""))
    )
