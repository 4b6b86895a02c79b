"""Collects all findings of a running node in one list, and builds the report for the whole cluster.

To add a kind of finding, add an entry to `Health.by_kind` and its name to `FINDING_KINDS`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial

from app.admin.content_lists import CLUSTER_SECONDS
from app.api import models
from app.cache.chunk_cache import ChunkCache
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.doctor import bypass_causes
from app.doctor.bypasses import Bypasses, is_host
from app.doctor.cluster import ClusterWatch
from app.doctor.cpu import CpuShortage
from app.doctor.dns import WatchedDns
from app.doctor.expected_nodes import Members
from app.doctor.finding import Finding, failed, warning
from app.doctor.helm_advice import HelmRelease, worded
from app.doctor.mirroring_watch import MirroringWatch, RunInThread
from app.doctor.neighbours import why_unreachable
from app.doctor.new_node import NewNode
from app.doctor.periodic_checks import PeriodicChecks
from app.doctor.registries import UnreachableRegistries
from app.doctor.report import report_of, unmirrored_text
from app.errors import PeerdError, Unobtainable, UpstreamUnresolved
from app.observability.metrics import Metrics, value_of
from app.peer_rpc.calls import HEALTH
from app.peer_rpc.documents import Document
from app.peer_rpc.nodes import OtherNodes
from app.peer_rpc.reports import FAILED_MAX, NodeReport
from app.pull_tracker.record import Pull
from app.settings import Settings
from peerd_gossip import Gossip

log = logging.getLogger(__name__)

DNS_SECONDS = 30.0
LOG_SECONDS = 10.0

_LOGGED_KINDS = ("certificate", "disk", "machines", "peers", "overlaybd", "credential_provider", "cpu")
"""The kinds of findings that `Health` logs.

Most other kinds are logged by the code that detects them.
"""

FINDINGS_OF_KIND_MAX = 10

_PROVIDER_ADVICE = (
    "check the kubelet's paths and the node's cloud role, and run the plugin by hand to see its errors; until then, "
    "private images are not kept, and may not start in an outage (docs/keeping.md#private-content)"
)


class Health:
    """Runs the background checks of a node, and collects their findings.

    `routes` has the handler with which other nodes request these findings. The argument `disk` calls a blocking
    function in a thread.
    """

    def __init__(
        self,
        settings: Settings,
        release: HelmRelease | None,
        store: ContainerdStore,
        others: OtherNodes,
        *,
        gossip: Gossip | None,
        cache: ChunkCache,
        dns: WatchedDns,
        registries: UnreachableRegistries,
        metrics: Metrics,
        disk: RunInThread,
    ) -> None:
        self.bypasses = Bypasses(settings.hosts, metrics.count_bypassed)
        self.mirroring = MirroringWatch(settings, self.bypasses, disk, metrics.set_mirror_faults)
        self.registries = registries
        self.routes = [HEALTH.served_by(self._for_other_node)]
        self._settings = settings
        self._release = release
        self._store = store
        self._others = others
        self._dns = dns
        self._cluster = ClusterWatch(settings, gossip, others) if gossip else None
        self._periodic_checks = PeriodicChecks(settings, cache, partial(value_of, metrics.not_kept), disk)
        self._taint: list[Finding] = []
        self._keep_faults: Callable[[], Iterable[str]] = tuple
        self._provider_faults: Callable[[], Iterable[str]] = tuple
        self._new_node = NewNode(settings, release.image if release else None)
        self._cpu_shortage = CpuShortage(settings.node_name)
        self._asking: SingleFlight[None, models.Report] = SingleFlight()

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Run the background checks for the duration of the block.

        Enter the block only after the node has begun to accept containerd's requests.
        """
        async with Tasks() as tasks:
            if self._settings.hosts:
                tasks.keep_running(self.mirroring.run, name="checking containerd")
            if self._cluster:
                tasks.keep_running(self._cluster.watch_machines, name="checking machines")
                tasks.keep_running(self._cluster.watch_neighbours, name="checking neighbours")
                tasks.keep_running(partial(self._new_node.watch, self._others), name="checking first pulls")
            tasks.keep_running(self._periodic_checks.watch_files, name="checking files")
            tasks.keep_running(self._periodic_checks.watch_disk, name="checking the disk")
            tasks.keep_running(self._log_new_findings, name="logging findings")
            tasks.keep_running(self._watch_dns, name="checking DNS")
            yield

    def pulled(self, pull: Pull) -> None:
        """Examine a finished pull for downloads that bypassed this node, and for waits for CPU time."""
        self._new_node.pulled(pull)
        self._cpu_shortage.pulled(pull)
        self.bypasses.pulled(pull)
        if self.bypasses.to_explain():
            self.mirroring.check_soon()

    def follow_keeping(self, faults: Callable[[], Iterable[str]]) -> None:
        """Register the source of findings about the keep list (the content that nodes should store permanently).

        `faults` returns a message for each reason why the list cannot be applied now.
        """
        self._keep_faults = faults

    def follow_providers(self, faults: Callable[[], Iterable[str]]) -> None:
        """Register the source of findings about the kubelet's credential provider plugins.

        `faults` returns a message for each current error in the plugins' setup, and for each reason why the plugins
        have not supplied a password that this node needs.
        """
        self._provider_faults = faults

    def note_taint(self, fault: str | None) -> None:
        """Record why the startup taint cannot be removed.

        None means that the taint is gone.
        """
        advice = "check that peerd's pod reaches the API server, and may get and patch nodes"
        seen = f"peerd cannot remove it, so pods may not start on this node: {fault}"
        self._taint = [] if fault is None else [failed("startup taint", seen, advice)]

    def declined(self, registry: str, error: PeerdError) -> None:
        """Record that this node sent containerd an error, which may later explain a bypass.

        `Unobtainable` says that all sources failed, but not why. So a more specific error is recorded instead, if there
        is one: the error from upstream, or else a DNS error if a lookup is stalled.
        """
        if isinstance(error, Unobtainable):
            if error.of_upstream is not None:
                error = error.of_upstream
            elif name := self._dns.stalled_name():
                error = UpstreamUnresolved(f"DNS does not answer for {name}", host=name)
        self.bypasses.declined(registry, error)

    def by_kind(self) -> dict[str, list[Finding]]:
        """Return up to `FINDINGS_OF_KIND_MAX` current findings of each kind, with the most urgent kinds first."""
        bypasses = self.bypasses.findings()
        found = {
            "taint": self._taint,
            "mirroring": list(self.mirroring.faults.by_reason.values()),
            "certificate": self._periodic_checks.certificate,
            "disk": self._periodic_checks.disk,
            "machines": self._cluster.of_machines() if self._cluster else [],
            "peers": self._cluster.of_peers() if self._cluster else [],
            "overlaybd": self._periodic_checks.overlaybd,
            "credential_provider": [
                warning("credential provider", fault, _PROVIDER_ADVICE) for fault in self._provider_faults()
            ],
            "keeping": [failed("kept content", fault, None) for fault in self._keep_faults()],
            "bypass": list(bypasses.values()),
            "registry": [one for one in self.registries.findings() if one.subject not in bypasses],
            "cpu": self._cpu_shortage.findings(),
            "before_peerd": self._new_node.findings(),
            "unmirrored": [one for one in self._forecast() if one.subject not in bypasses],
            "login": self.mirroring.logins,
        }
        return {kind: findings[:FINDINGS_OF_KIND_MAX] for kind, findings in found.items()}

    def of_node(self) -> models.Report:
        """Return a report with the findings of this node alone."""
        return report_of({self._settings.node_name: self._findings()}, {}, self._settings, self._release)

    def members(self) -> Members:
        """Return the members as they are shown to operators, beginning with this node.

        The list is empty if the node runs without gossip.
        """
        return self._cluster.members() if self._cluster else []

    def absent_count(self) -> int:
        """Return the number of nodes that should run peerd, but have been absent for longer than a start takes."""
        return self._cluster.absent_count() if self._cluster else 0

    def not_joined(self) -> list[str]:
        """Return the addresses of the nodes that should run peerd, but are not among `members` in any state."""
        return self._cluster.not_joined() if self._cluster else []

    def unmirrored_text(self) -> str | None:
        """Return a line that names the registries which containerd has images from, but which peerd does not mirror.

        The line also says how to mirror them. Return None if there is no such registry.
        """
        return unmirrored_text(self._store.unmirrored, self._settings, self._release)

    async def of_cluster(self) -> models.Report:
        """Ask all live nodes for their findings, and return the merged report.

        Concurrent calls share the same requests.
        """
        return await self._asking.ask(None, self._ask_all)

    async def _ask_all(self) -> models.Report:
        names = self._others.live()
        responses, errors = await self._others.ask_all(names, HEALTH, Document(), CLUSTER_SECONDS)
        by_node = {name: [Finding.of_api(one) for one in response.findings] for name, response in responses.items()}
        by_node[self._settings.node_name] = self._findings()
        # This node's own view counts first. But it knows nothing of a member that failed before this node started.
        lost = {name for response in responses.values() for name in response.failed}
        lost -= {member.name for member, _ in self.members()}
        unknown = dict.fromkeys([*lost, *self._failed()], "it has failed, without a shutdown")
        unknown |= dict.fromkeys(names.keys() - responses.keys(), "it did not respond in time")
        unknown |= {name: why_unreachable(error) for name, error in errors.items()}
        return report_of(by_node, unknown, self._settings, self._release)

    def _findings(self) -> list[Finding]:
        return [worded(one, self._release) for findings in self.by_kind().values() for one in findings]

    def _failed(self) -> list[str]:
        return self._cluster.failed() if self._cluster else []

    def _for_other_node(self, _request: Document) -> NodeReport:
        findings = tuple(one.to_api([]) for one in self._findings())
        unreachable = self._cluster.unreachable if self._cluster else {}
        return NodeReport(findings, unreachable, tuple(self._failed()[:FAILED_MAX]))

    def _forecast(self) -> list[Finding]:
        """Return findings about registries whose future pulls will bypass this node.

        These are the registries that are not mirrored, although containerd already has images from them.
        """
        findings = []
        for one in self._store.unmirrored:
            if is_host(one.registry) and (cause := bypass_causes.of_name(one.registry, self._settings.hosts)):
                seen = f"containerd has images from it, and their updates will bypass peerd: {cause.why}"
                findings.append(
                    Finding(one.registry, cause.verdict, seen, cause.advice, (), one.size_bytes, cause.addition)
                )
        return findings

    async def _log_new_findings(self) -> None:
        logged: list[Finding] = []
        while True:
            await asyncio.sleep(LOG_SECONDS)
            by_kind = self.by_kind()
            findings = [one for kind in _LOGGED_KINDS for one in by_kind[kind]]
            for finding in findings:
                if finding not in logged:
                    log.warning("%s", worded(finding, self._release).line)
            logged = findings

    async def _watch_dns(self) -> None:
        while True:
            await asyncio.sleep(DNS_SECONDS)
            for name in self.bypasses.unresolved():
                with suppress(OSError):
                    await self._dns.resolve(name, 443)
                    self.bypasses.resolved(name)
