"""On which nodes Kubernetes may schedule a pod, by their labels and taints."""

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

LINUX = {"kubernetes.io/os": "linux"}
FOREIGN_NODES = {
    "fargate": (
        LINUX | {"eks.amazonaws.com/compute-type": "fargate"},
        {"key": "eks.amazonaws.com/compute-type", "value": "fargate", "effect": "NoSchedule"},
    ),
    "auto-mode": (
        LINUX | {"eks.amazonaws.com/compute-type": "auto"},
        {"key": "CriticalAddonsOnly", "effect": "NoSchedule"},
    ),
    "virtual": (
        LINUX | {"type": "virtual-kubelet"},
        {"key": "virtual-kubelet.io/provider", "value": "azure", "effect": "NoSchedule"},
    ),
    "windows": (
        {"kubernetes.io/os": "windows"},
        {"key": "node.kubernetes.io/os", "value": "windows", "effect": "NoSchedule"},
    ),
}
"""The labels and the taint of nodes on which peerd cannot run."""


def selects(pod: Document, labels: dict[str, str]) -> bool:
    """Whether the pod's node selector and required affinity allow a node with these labels (plugin NodeAffinity)."""
    terms = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    matches_a_term = any(term and all(_holds(one, labels) for one in term["matchExpressions"]) for term in terms)
    return matches_a_term and pod.get("nodeSelector", {}).items() <= labels.items()


def _holds(expression: Document, labels: dict[str, str]) -> bool:
    value = labels.get(expression["key"])
    is_found = value in expression["values"] if "values" in expression else value is not None
    return is_found is (expression["operator"] in ("In", "Exists"))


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
