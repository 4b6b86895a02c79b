"""What alerts match in events (docs/development/design.md, Formats)."""

from datetime import UTC, datetime

from app.kubernetes.events import Pod, PodEvent
from app.kubernetes.lifecycle import Occurrence, Reason


def test_reasons_and_messages() -> None:
    now = datetime(2026, 1, 2, tzinfo=UTC)
    pod = Pod("peerd-1", "peerd", None, "node-1")
    events = [PodEvent("1", Occurrence(reason, "Normal", "detail"), 1, now, now).document(pod) for reason in Reason]
    assert {event["source"]["component"] for event in events} == {"peerd"}
    assert {event["reason"]: event["message"] for event in events} == {
        "P2PInitializing": "P2P proxy is initializing on instance peerd-1: detail",
        "P2PConnected": "P2P proxy is connected to cluster on instance peerd-1: detail",
        "P2PActive": "P2P proxy is active on instance peerd-1: detail",
        "P2PDisconnected": "P2P proxy is disconnected from cluster on instance peerd-1: detail",
        "P2PFailed": "P2P proxy failed on instance peerd-1: detail",
        "P2PMirror": "P2P proxy checked containerd for instance peerd-1: detail",
        "P2PUnmirrored": "P2P proxy does not mirror all registries on instance peerd-1: detail",
    }
