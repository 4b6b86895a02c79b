"""The one list of a running node's findings, and the report of the whole cluster.

To add a kind of finding, add an entry to `Health.by_kind` and its name to `FINDING_KINDS`.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial

from app.api import models
from app.calls.documents import Document, NodeHealth
from app.calls.nodes import OtherNodes, UnknownToNode
from app.calls.table import HEALTH
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.containerd.store.pulls import Pull
from app.doctor import causes
from app.doctor.bypasses import Bypasses, is_host
from app.doctor.certificate import check_certificate
from app.doctor.chart import Release, worded
from app.doctor.finding import Finding, Severity, warning
from app.doctor.lookups import WatchedDns
from app.doctor.neighbours import Neighbours, fault_of, neighbours_of, why_unreachable
from app.doctor.report import report_of, unmirrored_text
from app.doctor.watch import Disk, MirroringWatch
from app.errors import PeerdError, Unobtainable, UpstreamUnresolved
from app.observability.metrics import Metrics
from app.operations.items import CLUSTER_SECONDS
from app.settings import Settings

NEIGHBOUR_SECONDS = 10.0
CERTIFICATE_SECONDS = 60.0
DNS_SECONDS = 30.0

JOINING_SECONDS = 60.0
"""How long a new node may be alone."""

FINDINGS_OF_KIND_MAX = 10


class Health:
    """Watches a node. `routes` serves its findings to other nodes, and `disk` calls a function in a thread."""

    def __init__(
        self,
        settings: Settings,
        release: Release | None,
        store: ContainerdStore,
        others: OtherNodes,
        *,
        dns: WatchedDns,
        metrics: Metrics,
        disk: Disk,
    ) -> None:
        self.bypasses = Bypasses(settings.hosts, metrics.count_bypassed)
        self.mirroring = MirroringWatch(settings, self.bypasses, disk, metrics.set_mirror_faults)
        self.routes = [HEALTH.served_by(self._for_other_node)]
        self._settings = settings
        self._release = release
        self._store = store
        self._others = others
        self._dns = dns
        self._disk = disk
        self._neighbours = Neighbours(settings.node_name)
        self._certificate: list[Finding] = []
        self._started_at = time.monotonic()
        self._asking: SingleFlight[None, models.Report] = SingleFlight()

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Watch within this block, in which containerd can use the node. Pulls that began earlier do not count."""
        async with Tasks() as tasks:
            if self._settings.hosts:
                tasks.keep_running(self.mirroring.run, name="checking containerd")
            if not self._settings.alone:
                tasks.keep_running(self._watch_neighbours, name="checking neighbours")
            tasks.keep_running(self._watch_certificate, name="checking the certificate")
            tasks.keep_running(self._watch_dns, name="checking DNS")
            with self._store.following_pulls(self._pulled):
                yield

    def declined(self, registry: str, error: PeerdError) -> None:
        """Take an error that containerd got. If it has no cause, use upstream's own error, or a stalled lookup."""
        if isinstance(error, Unobtainable):
            if error.of_upstream is not None:
                error = error.of_upstream
            elif name := self._dns.stalled_name():
                error = UpstreamUnresolved(f"DNS does not answer for {name}", host=name)
        self.bypasses.declined(registry, error)

    def by_kind(self) -> dict[str, list[Finding]]:
        """The current findings, in the order in which an operator should deal with them."""
        bypasses = self.bypasses.findings()
        found = {
            "mirroring": list(self.mirroring.faults.by_reason.values()),
            "certificate": self._certificate,
            "peers": self._neighbours.findings() or self._alone(),
            "bypass": list(bypasses.values()),
            "unmirrored": [one for one in self._forecast() if one.subject not in bypasses],
            "login": self.mirroring.logins,
        }
        return {kind: findings[:FINDINGS_OF_KIND_MAX] for kind, findings in found.items()}

    def of_node(self) -> models.Report:
        """The report of this node."""
        return report_of({self._settings.node_name: self._findings()}, {}, self._settings, self._release)

    def unmirrored_text(self) -> str | None:
        """The registries from which containerd has images that this node does not mirror, and the remedy."""
        return unmirrored_text(self._store.unmirrored, self._settings, self._release)

    async def of_cluster(self) -> models.Report:
        """Ask all nodes now. Concurrent calls share one round."""
        return await self._asking.ask(None, self._ask_all)

    async def _ask_all(self) -> models.Report:
        names = self._others.live()
        answers, errors = await self._others.ask_all(names, HEALTH, Document(), CLUSTER_SECONDS)
        by_node = {name: [Finding.of_api(one) for one in answer.findings] for name, answer in answers.items()}
        by_node[self._settings.node_name] = self._findings()
        unknown = dict.fromkeys(self._others.failed(), "it has left the cluster without a shutdown")
        unknown |= dict.fromkeys(names.keys() - answers.keys(), "it did not answer in time")
        for name, error in errors.items():
            is_older = isinstance(error, UnknownToNode)
            unknown[name] = "its version of peerd reports no findings" if is_older else why_unreachable(error)
        return report_of(by_node, unknown, self._settings, self._release)

    def _findings(self) -> list[Finding]:
        return [worded(one, self._release) for findings in self.by_kind().values() for one in findings]

    def _for_other_node(self, _request: Document) -> NodeHealth:
        return NodeHealth(tuple(one.to_api([]) for one in self._findings()), self._neighbours.unreachable)

    def _pulled(self, pull: Pull) -> None:
        self.bypasses.pulled(pull)
        if self.bypasses.to_explain():
            self.mirroring.check_soon()

    def _forecast(self) -> list[Finding]:
        """Images that containerd already has show which pulls will bypass this node."""
        findings = []
        for one in self._store.unmirrored:
            if is_host(one.registry) and (cause := causes.of_name(one.registry, self._settings.hosts)):
                seen = f"containerd has images from it, and their updates will bypass peerd: {cause.why}"
                findings.append(
                    Finding(one.registry, cause.verdict, seen, cause.advice, (), one.size_bytes, cause.addition)
                )
        return findings

    def _alone(self) -> list[Finding]:
        has_tried = bool(self._settings.join) and time.monotonic() - self._started_at > JOINING_SECONDS
        if self._settings.alone or not has_tried or self._others.live():
            return []
        advice = "if there are others, check --join, the ports between nodes, and the log for certificate errors"
        return [warning("peers", "the node finds no other node", advice)]

    async def _watch_neighbours(self) -> None:
        while True:
            await asyncio.sleep(NEIGHBOUR_SECONDS)
            names = neighbours_of(self._settings.node_name, self._others.live())
            answers, errors = await self._others.ask_all(names, HEALTH, Document())
            # An older node does not know the call, but it has answered.
            faults = {name: fault_of(error) for name, error in errors.items() if not isinstance(error, UnknownToNode)}
            self._neighbours.record({name: answer.unreachable for name, answer in answers.items()}, faults)

    async def _watch_dns(self) -> None:
        while True:
            await asyncio.sleep(DNS_SECONDS)
            for name in self.bypasses.unresolved():
                with suppress(OSError):
                    await self._dns.resolve(name, 443)
                    self.bypasses.resolved(name)

    async def _watch_certificate(self) -> None:
        while files := self._settings.tls:
            finding = await self._disk(partial(check_certificate, files, self._settings.node_name, datetime.now(UTC)))
            self._certificate = [] if finding.verdict is Severity.OK else [finding]
            await asyncio.sleep(CERTIFICATE_SECONDS)
