"""Describes peerd's pod and its Kubernetes events, and queues the events that the API server has not received yet.

Each peerd process has one Event object for each reason. When something happens again, the object's count, last time and
message are patched, so at most one write for each reason is waiting. A write can be repeated safely: the event's name
is chosen before the first attempt, and a patch contains the total count.

A token bucket limits the rate of writes, as in client-go's recorder (k8s.io/client-go/tools/record, events_cache.go).
That recorder drops the events above the limit, while this queue merges them.
"""

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from app.concurrency.backoff import backoff_seconds
from app.kubernetes.lifecycle import Occurrence, Reason

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""Folder with the token, the CA and the namespace (Kubernetes, Tasks, "Accessing the API from a Pod")."""

NAME_CHARACTERS_MAX = 253
"""Maximum length of a DNS subdomain name (Kubernetes, Concepts, "Object Names and IDs")."""
COMPONENT = "peerd"
MESSAGE_CHARACTERS_MAX = 1024
"""The maximum length of an event's message, as in the newer events API (ValidateEventCreate). The rest is cut off."""

WRITES_BURST = 10
WRITE_SECONDS = 60.0
"""The minimum seconds between two writes of events, after an initial burst of WRITES_BURST writes.

The interval is long to protect the API server: after a network fault, a thousand nodes may all have events to write.
"""

BACKOFF_SECONDS_FIRST = 0.5
BACKOFF_SECONDS_MAX = 30.0
BACKOFF_SECONDS_CLOSING = 0.2
RETRY_AFTER_SECONDS_MAX = 300.0
REFUSED_SECONDS = 300.0
"""The longest pause before a retry when the API server has denied a write. The permission may be granted later."""

_SENTENCES = {
    Reason.INITIALIZING: "P2P proxy is initializing on instance",
    Reason.CONNECTED: "P2P proxy is connected to cluster on instance",
    Reason.ACTIVE: "P2P proxy is active on instance",
    Reason.DISCONNECTED: "P2P proxy is disconnected from cluster on instance",
    Reason.FAILED: "P2P proxy failed on instance",
    Reason.MIRROR: "P2P proxy checked containerd for instance",
    Reason.UNMIRRORED: "P2P proxy does not mirror all registries on instance",
}
"""The beginning of the message for each reason. The pod's name and the details follow it.

All but the last two are the same as in Azure/peerd (pkg/k8s/events/events.go).
"""


@dataclass(frozen=True, slots=True)
class Pod:
    """The pod that the events describe. If `uid` is None, `ApiServer` requests it before it writes an event."""

    name: str
    namespace: str
    uid: str | None
    node: str

    def event_name(self, suffix: str) -> str:
        """Return the name of an Event object: the pod's name, truncated if necessary, and a suffix, as in client-go."""
        return f"{self.name[: NAME_CHARACTERS_MAX - 1 - len(suffix)].rstrip('.-')}.{suffix}"


def pod_of(environ: Mapping[str, str], *, node_name: str, host_name: str, account: Path = SERVICE_ACCOUNT) -> Pod:
    """Return this pod's identity from POD_NAME, POD_NAMESPACE, POD_UID and NODE_NAME, with defaults if they are unset.

    This needs only the downward API and the service account, and no network request. With `hostNetwork`, POD_NAME must
    be set, because the host name is not the pod's name.

    Raises:
        OSError: POD_NAMESPACE is not set, and the service account's `namespace` file cannot be read.
    """
    return Pod(
        name=environ.get("POD_NAME") or host_name,
        namespace=environ.get("POD_NAMESPACE") or (account / "namespace").read_text().strip(),
        uid=environ.get("POD_UID") or None,
        node=environ.get("NODE_NAME") or node_name,
    )


class Unavailable(ConnectionError):
    """The API server is unreachable, too slow or overloaded. The request may have been carried out."""

    def __init__(self, why: str, retry_after_seconds: float = 0.0) -> None:
        super().__init__(why)
        self.retry_after_seconds = retry_after_seconds


@dataclass(frozen=True, slots=True)
class PodEvent:
    """The state of one Event object, which stands for `count` occurrences with the same reason.

    `occurrence` is the latest of them. `suffix` makes the name of the Event object unique.
    """

    suffix: str
    occurrence: Occurrence
    count: int
    first: datetime
    last: datetime

    def document(self, pod: Pod) -> dict[str, Any]:
        """Return the Event object (core/v1, OpenAPI of Kubernetes 1.37). It is the body for both POST and PATCH."""
        reason = self.occurrence.reason
        detail = self.occurrence.detail
        message = f"{_SENTENCES[reason]} {pod.name}" + (f": {detail}" if detail else "")
        if len(message) > MESSAGE_CHARACTERS_MAX:
            message = f"{message[: MESSAGE_CHARACTERS_MAX - 1]}…"
        pod_reference = {"apiVersion": "v1", "kind": "Pod", "name": pod.name, "namespace": pod.namespace}
        if pod.uid:
            pod_reference["uid"] = pod.uid
        return {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": pod.event_name(self.suffix), "namespace": pod.namespace},
            "involvedObject": pod_reference,
            "reason": str(reason),
            "message": message,
            "type": self.occurrence.kind,
            "count": self.count,
            "firstTimestamp": f"{self.first.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}",
            "lastTimestamp": f"{self.last.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}",
            "source": {"component": COMPONENT, "host": pod.node},
            "reportingComponent": COMPONENT,
            "reportingInstance": pod.name,
        }


class EventQueue:
    """Queues the events of one peerd process, and decides when each may be written.

    In the methods, `now` is a monotonic time in seconds, and `wall` is the time of day.

    Attributes:
        pending: the events that still have to be written, in the order of their latest occurrence.
    """

    def __init__(self, rng: random.Random) -> None:
        self.pending: list[PodEvent] = []
        self.is_closing = False
        self._rng = rng
        self._latest: dict[Reason, PodEvent] = {}
        self._bucket_full_at = self._retry_at = -math.inf
        self._failures = 0

    @property
    def due_at(self) -> float:
        """The monotonic time from which the first pending event may be written."""
        if self.is_closing:
            return self._retry_at
        return max(self._retry_at, self._bucket_full_at - (WRITES_BURST - 1) * WRITE_SECONDS)

    def add(self, occurrence: Occurrence, *, wall: datetime) -> None:
        """Queue the event for an occurrence. It replaces a pending event with the same reason."""
        before = self._latest.get(occurrence.reason)
        if before is None:
            event = PodEvent(f"{self._rng.getrandbits(64):016x}", occurrence, 1, wall, wall)
        else:  # The system clock may be set back, but an event must not end before it began.
            event = replace(before, occurrence=occurrence, count=before.count + 1, last=max(wall, before.first))
        self._latest[occurrence.reason] = event
        self.pending = [*(other for other in self.pending if other is not before), event]

    def done(self, event: PodEvent, *, now: float) -> None:
        """Remove an event that was written, or that the server will never accept."""
        self.pending = [other for other in self.pending if other is not event]
        self._bucket_full_at = max(self._bucket_full_at, now) + WRITE_SECONDS
        self._failures = 0

    def failed(self, error: Unavailable | PermissionError, *, now: float) -> None:
        """Record a failed write, and delay the next attempt.

        The first case that applies sets the delay:

        - After a PermissionError, the delay is a few minutes.
        - While the queue is closing, the delay is BACKOFF_SECONDS_CLOSING.
        - Otherwise the delay doubles with each failure, up to BACKOFF_SECONDS_MAX. The server's `Retry-After` can
          lengthen it, up to RETRY_AFTER_SECONDS_MAX.
        """
        jitter = self._rng.uniform(0.5, 1.0)
        if isinstance(error, PermissionError):
            delay = REFUSED_SECONDS * jitter
        elif self.is_closing:
            delay = BACKOFF_SECONDS_CLOSING
        else:
            pause = backoff_seconds(self._failures, first=BACKOFF_SECONDS_FIRST, longest=BACKOFF_SECONDS_MAX)
            delay = max(pause * jitter, min(error.retry_after_seconds, RETRY_AFTER_SECONDS_MAX))
        self._retry_at = now + delay
        self._failures += 1

    def close(self) -> None:
        """Lift the rate limit and the retry delay, so that the pending events are written before the node stops."""
        self.is_closing = True
        self._retry_at = -math.inf
