"""Reports a node's state as events on its pod, reads its zone from Kubernetes, and removes its startup taint."""

import asyncio
import logging
import random
import socket
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from pydantic import TypeAdapter, ValidationError

from app.concurrency.backoff import backoff_seconds
from app.concurrency.tasks import Tasks
from app.concurrency.threads import in_daemon_thread
from app.concurrency.timeouts import sleep_until_set
from app.content.source import SourceKind
from app.keep.keep_list.watch import ReadLabels
from app.kubernetes.events import EventQueue, PodEvent, Unavailable, pod_of
from app.kubernetes.lifecycle import Lifecycle, NodeState, Occurrence, is_taint_removal_due
from app.observability.logs import remove_secrets
from app.observability.metrics import value_of
from app.routes.node import NodeServices
from app.settings import Settings
from app.settings.values import ZoneName
from peerd_gossip import MemberState

if TYPE_CHECKING:
    from app.kubernetes.api import ApiServer

log = logging.getLogger(__name__)

CLIENT_VERSION_MIN = 37
"""Minimum version of the package `kubernetes`, as in pyproject.toml."""

CHECK_SECONDS = 1.0
CLOSING_SECONDS = 2.0
"""How long a stopping node waits until its last events are written."""

ZONE_SECONDS = 5.0
"""How long a starting node tries to read its zone from the API server. After that, it starts without a zone.

Retries are needed because a pod's network may not work in the first moments.
"""

ZONE_RETRY_SECONDS = 0.5

TAINT_CHECK_SECONDS = 0.25
TAINT_PAUSE_SECONDS_MAX = 10.0
TAINT_RECHECK_SECONDS = 10.0
TAINT_RECHECKS = 90
"""How many times the node checks for the startup taint, and removes it if it is there.

The checks cover 15 minutes, because the autoscaler Karpenter may add the taint again for that long after a node has
started. The checks are no more frequent than the kubelet's heartbeats, so they add little load.
"""

TAINT_AT_FAILURE_SECONDS = 5.0
"""How long a node that is exiting with an error tries to remove the startup taint."""

_OnTaint = Callable[[str | None], None]
"""A callback that gets the reason why the startup taint cannot be removed, or None when the taint is gone."""


class Reports:
    """Reports this node's state as events on its pod. Outside a Kubernetes cluster, it does nothing."""

    def __init__(self, server: ApiServer | None) -> None:
        self._server = server
        self._lifecycle = Lifecycle()
        self._queue = EventQueue(random.SystemRandom())  # Events need unique names, also across nodes.
        self._queue_changed = asyncio.Event()
        self._last_failure = ""
        self._report(self._lifecycle.starts())

    async def with_zone(self, settings: Settings) -> Settings:
        """Return `settings` with the zone of the pod's node filled in, which takes at most ZONE_SECONDS.

        Return `settings` unchanged if a zone is set already, or if peerd cannot use a Kubernetes API server.
        """
        if self._server is None or settings.zone is not None:
            return settings
        return settings.model_copy(update={"zone": await _zone(self._server)})

    @property
    def read_labels(self) -> ReadLabels | None:
        """A function that asks the API server for the labels of the pod's node; None outside a cluster."""
        return None if self._server is None else partial(in_daemon_thread, self._server.labels_of_node)

    @asynccontextmanager
    async def watching(self, node: NodeServices) -> AsyncIterator[None]:
        """Report the state of a serving node within this block, and remove its startup taint when that is due."""
        async with Tasks() as tasks:
            if self._server is not None:
                tasks.keep_running(partial(self._watch, node), name="kubernetes events")
                if key := node.settings.startup_taint:
                    tasks.create_task(_remove_taint_when_due(self._server, key, node), name="startup taint")
            yield

    def leaves(self) -> None:
        """Report a regular shutdown."""
        self._report(self._lifecycle.leaves())

    @asynccontextmanager
    async def recording(self, write: Callable[[PodEvent], None]) -> AsyncIterator[None]:
        """Write the queued events within this block. If an error ends the block, report that error as an event too.

        `write` runs in a thread, so it may block.
        """
        async with Tasks() as tasks:
            writing = tasks.create_task(self._write_events(write), name="kubernetes event queue")
            try:
                yield
            except Exception as error:
                self._report(self._lifecycle.fails(remove_secrets("; ".join(_causes(error)))))
                raise
            finally:
                self._queue.close()
                self._queue_changed.set()
                await asyncio.wait([writing], timeout=CLOSING_SECONDS)
                if lost := ", ".join(sorted(event.occurrence.reason for event in self._queue.pending)):
                    why = self._last_failure or "no response in time"
                    log.warning("Kubernetes events were not written: %s: %s", lost, why)

    def _report(self, occurrence: Occurrence | None) -> None:
        if occurrence is not None:
            log.debug("queued the Kubernetes event %s", occurrence.reason)
            self._queue.add(occurrence, wall=datetime.now(UTC))
            self._queue_changed.set()

    async def _write_events(self, write: Callable[[PodEvent], None]) -> None:
        queue = self._queue
        while queue.pending or not queue.is_closing:
            self._queue_changed.clear()
            if queue.pending and queue.due_at <= time.monotonic():
                await self._write_event(write, queue.pending[0])
                continue
            await sleep_until_set(self._queue_changed, queue.due_at - time.monotonic() if queue.pending else None)

    async def _write_event(self, write: Callable[[PodEvent], None], event: PodEvent) -> None:
        """Try once to write an event.

        Of several failures in a row, only the first is logged. The first success after a failure is logged too.
        """
        failure = ""
        try:
            await in_daemon_thread(partial(write, event))
        except (Unavailable, PermissionError) as error:
            failure = f"{error}; retrying" + (" every few minutes" if isinstance(error, PermissionError) else "")
            self._queue.failed(error, now=time.monotonic())
        except ValueError as error:
            failure = f"{error}; this event is dropped"
            self._queue.done(event, now=time.monotonic())
        else:
            self._queue.done(event, now=time.monotonic())
        if failure and not self._last_failure:
            log.warning("cannot write the Kubernetes event %s: %s", event.occurrence.reason, failure)
        elif self._last_failure and not failure:
            log.info("Kubernetes accepts events again")
        self._last_failure = failure

    async def _watch(self, node: NodeServices) -> None:
        while True:
            for occurrence in self._lifecycle.observe(_node_state(node), now=time.monotonic()):
                self._report(occurrence)
            await asyncio.sleep(CHECK_SECONDS)


@asynccontextmanager
async def reporting(settings: Settings, environ: Mapping[str, str]) -> AsyncIterator[Reports]:
    """Yield the `Reports` of this process, and write its events within the block.

    If an error ends the block, the error is reported and the startup taint is removed, because pods must not wait for a
    peerd that cannot start. Failed requests to the API server are logged, not raised. Leaving the block takes at most
    CLOSING_SECONDS. After an error, it may take a further TAINT_AT_FAILURE_SECONDS.
    """
    server = _server(settings, environ)
    reports = Reports(server)
    if server is None:
        if settings.startup_taint:
            log.warning("--startup-taint has no effect: this node cannot use a Kubernetes API server")
        yield reports
        return
    try:
        async with reports.recording(server.write_event):
            yield reports
    except Exception:
        await _release(server, settings.startup_taint)
        raise


async def release_node(settings: Settings, environ: Mapping[str, str]) -> None:
    """Remove the startup taint when peerd fails before `reporting` begins. Takes TAINT_AT_FAILURE_SECONDS at most."""
    if (server := _server(settings, environ)) is not None:
        await _release(server, settings.startup_taint)


async def _release(server: ApiServer, key: str | None) -> None:
    if key:
        with suppress(TimeoutError):
            async with asyncio.timeout(TAINT_AT_FAILURE_SECONDS):
                await _remove_taint(server, key)


def _server(settings: Settings, environ: Mapping[str, str]) -> ApiServer | None:
    """Return a client for the API server, or None outside a cluster or if peerd cannot use the server."""
    if not environ.get("KUBERNETES_SERVICE_HOST"):
        return None
    try:
        from app.kubernetes.api import ApiServer  # noqa: PLC0415 - the client is large, and only useful in a cluster

        return ApiServer(environ, pod_of(environ, node_name=settings.node_name, host_name=socket.gethostname()))
    except (ImportError, TypeError, AttributeError) as error:  # An outdated package has other parameters.
        why = f"the installed Python package kubernetes cannot be used ({error})"
        why += f"; install version {CLIENT_VERSION_MIN} or newer"
    except OSError as error:
        why = f"this pod has no service account: {error}"
    log.warning("no Kubernetes events, and no zone unless --zone is set: %s", why)
    return None


def _node_state(node: NodeServices) -> NodeState:
    mirror_fault = node.health.mirroring.faults.first
    unmirrored = frozenset(one.registry for one in node.store.unmirrored)
    text = node.health.unmirrored_text()
    if (gossip := node.gossip) is None:
        return NodeState(frozenset(), frozenset(), 0, mirror_fault, unmirrored, text, is_alone=True)
    _, *others = gossip.members()
    return NodeState(
        alive=frozenset(member.name for member, state in others if state is MemberState.ALIVE),
        exchanged=gossip.statistics().exchanged_with,
        from_peers=value_of(node.metrics.served[SourceKind.PEER]),
        mirror_fault=mirror_fault,
        unmirrored=unmirrored,
        unmirrored_text=text,
        is_informed=gossip.informed_at <= time.monotonic(),
        is_alone=gossip.is_alone,
    )


async def _zone(server: ApiServer) -> str | None:
    """Return the zone of the pod's node, or None if it has no zone label.

    If the label is invalid or cannot be read in time, log a warning and return None.
    """
    why = f"Kubernetes did not answer within {ZONE_SECONDS:.0f} s, and --zone is not set"
    try:
        async with asyncio.timeout(ZONE_SECONDS):
            while True:
                try:
                    zone = await in_daemon_thread(server.zone_of_node)
                    return None if zone is None else TypeAdapter[str](ZoneName).validate_python(zone)
                except Unavailable as error:
                    why = f"the Kubernetes API server cannot be reached, and --zone is not set: {error}"
                    await asyncio.sleep(ZONE_RETRY_SECONDS)
    except PermissionError as error:
        why = f"peerd cannot read its Kubernetes node, and --zone is not set: {error}"
    except ValidationError as error:
        why = f"the zone label of this Kubernetes node, {zone!r}, is invalid: {error.errors()[0]['msg']}"
    except TimeoutError:
        pass
    log.warning("no zone: %s", why)
    return None


async def _remove_taint_when_due(server: ApiServer, key: str, node: NodeServices) -> None:
    """Remove the startup taint when that is due, and again if it comes back while the node is new."""
    began = time.monotonic()
    while True:
        await asyncio.sleep(TAINT_CHECK_SECONDS)  # Sleep first, because the first check of containerd is still running.
        if is_taint_removal_due(_node_state(node), serving_seconds=time.monotonic() - began):
            break
    await keep_untainted(server, key, node.health.note_taint)


async def keep_untainted(
    server: ApiServer, key: str, report: _OnTaint, *, pause_seconds: float = TAINT_RECHECK_SECONDS
) -> None:
    """Remove the startup taint from the pod's node, and remove it again if it comes back.

    The node is checked TAINT_RECHECKS times, with a pause after each check.
    """
    for _ in range(TAINT_RECHECKS):
        await _remove_taint(server, key, report)
        await asyncio.sleep(pause_seconds)


async def _remove_taint(server: ApiServer, key: str, report: _OnTaint = lambda _: None) -> None:
    """Remove the startup taint from the pod's node, retrying until that succeeds or the task is cancelled."""
    failures = 0
    is_logged = False
    while True:
        try:
            was_there = await in_daemon_thread(partial(server.remove_taint, server.node, key))
        except (Unavailable, PermissionError) as error:
            pause = backoff_seconds(failures, first=TAINT_CHECK_SECONDS, longest=TAINT_PAUSE_SECONDS_MAX)
            # A new node changes often, so the first attempts may conflict with those of other programs.
            if not is_logged and (isinstance(error, PermissionError) or pause == TAINT_PAUSE_SECONDS_MAX):
                log.warning("cannot remove the taint %s from this Kubernetes node: %s; retrying", key, error)
                report(str(error))
                is_logged = True
            await asyncio.sleep(pause)
            failures += 1
        else:
            report(None)
            if was_there:
                log.info("removed the taint %s from this Kubernetes node", key)
            return


def _causes(error: BaseException) -> list[str]:
    if isinstance(error, BaseExceptionGroup):
        return [cause for nested in error.exceptions for cause in _causes(nested)]
    return [str(error) or type(error).__name__]
