"""Reports the status of kept and prepared content, for the API and for metrics.

The status says how many of the wanted nodes have the content, and why the others do not.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from app.access.records.store import FactStore
from app.access.repositories import scope_of
from app.access.rules.facts import PUBLIC, content_id
from app.admin.content_lists import CLUSTER_SECONDS, MISSING_NAMES_MAX
from app.admin.node_stats import REQUESTS_PER_SECOND
from app.api.models import GoalList
from app.concurrency.single_flight import SingleFlight
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.reference import ALL_FILES, FileReference, ImageReference, ModelReference, Reference, exact_text
from app.keep.formats import AdvertisementKind, KeptCopy, alias, id_of_goal
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.entries import ListEntry
from app.keep.keeper_versions import KeeperVersions
from app.keep.reconciler import Reconciler
from app.keep.status_rows import row_of, waiting_for, with_replaced
from app.observability.content_labels import is_shown
from app.observability.metrics import Metrics
from app.peer_rpc.calls import GOALS
from app.peer_rpc.documents import GoalQuestion, GoalReport, GoalReports
from app.peer_rpc.nodes import OtherNodes
from app.prepare.preparer import Prepared, Preparer


class StatusReporter:
    """Reports the state of this node's goals, and collects the reports of the other nodes."""

    def __init__(
        self,
        reconciler: Reconciler,
        preparer: Preparer,
        versions: KeeperVersions,
        others: OtherNodes,
        facts: FactStore,
        *,
        consent: str,
    ) -> None:
        self._reconciler = reconciler
        self._preparer = preparer
        self._versions = versions
        self._kept = versions.list
        self._kept_copies = versions.list.kept_copies
        self._advertisements = versions.list.advertisements
        self._others = others
        self._consent = consent
        self._facts = facts
        self._asking: SingleFlight[None, dict[str, GoalReports | None]] = SingleFlight()
        self._answers: dict[str, GoalReports | None] = {}
        self._fresh_until = 0.0

    def own(self) -> GoalReports:
        """Return this node's status reports about the content that it keeps or pre-pulls."""
        reports = [
            *map(self._report_prepared, self._preparer.current()),
            *map(self._report, self._reconciler.current()),
        ]
        return GoalReports(goals=reports, faults=self.faults(), replaced_bytes=self._kept.replaced_bytes())

    def faults(self) -> list[str]:
        """Return the reasons why this node cannot read its list or its labels, if there are any."""
        return list(self._kept.faults.values())

    async def respond(self, question: GoalQuestion) -> GoalReports:
        """Respond to another node's request for all goals, for one goal, or for a check of upstream."""
        if question.goal is None:
            return self.own()
        if question.checks:
            return await self._versions.check(question)
        return GoalReports(goals=[self._report(one) for one in self._reconciler.current(question.goal)])

    def refresh(self, metrics: Metrics) -> None:
        """Update the gauges about kept and prepared content. This sends no request."""
        own = self._reconciler.current()
        states = [("kept", one.state) for one in own] + [("prepared", one.state) for one in self._preparer.current()]
        metrics.set_goals(Counter(states))
        metrics.set_kept_ready(Counter(one.ready_for for one in own if one.ready_for))
        wanted = [entry for entry in self._kept.entries or () if entry.copies]
        missing = sum(max(0, (entry.copies or 0) - len(self._keepers(entry))) for entry in wanted)
        lacking = [one for one in own if self._is_lacking(one)]
        metrics.missing_copies.set(missing + len(lacking))
        metrics.only_in_cluster.set(len([one for one in own if self._is_deleted(one)]))
        metrics.excess_bytes.set(self._kept_copies.excess_bytes)
        metrics.keep_faults.set(len(self._kept.faults))

    def _keepers(self, entry: ListEntry) -> frozenset[str]:
        return self._kept.keepers_for(entry, self._kept.keepers(entry.goal))

    async def of_cluster(self, reference: Reference | None, *, has_key: bool) -> GoalList:
        """Return one status row for each goal in the cluster, or only for the goals that match `reference`.

        The rows have the whole paths of URLs only if the client has proved that it can read the node's key (`has_key`).
        """
        responses = {self._advertisements.me: self.own()} | await self._asking.ask(None, self._ask_all)
        responded = {node: response for node, response in responses.items() if response is not None}
        undecided = self._kept.undecided(list(self._others.live()))
        rows = []
        wanted = alias(reference) if reference else None
        for identity, by_node in self._by_goal(responded).items():
            entries = self._kept.entries_of(identity)
            if wanted is None or wanted in _aliases(entries, by_node):
                name = self._name(entries, by_node, has_key=has_key)
                row = row_of(identity, name, entries, by_node, undecided, self._kept)
                row = with_replaced(row, responded)
                is_unknown = row.reason == "kept" and self._kept.is_outdated(identity)
                rows.append(waiting_for(self._advertisements.me, row) if is_unknown else row)
        silent = sorted(responses.keys() - responded.keys())
        return GoalList(goals=rows, unanswered=silent, faults=_faults(responded)[:MISSING_NAMES_MAX])

    def _by_goal(self, answers: Mapping[str, GoalReports]) -> dict[str, dict[str, GoalReport]]:
        """Group the reports by goal ID and then by node, in the order of the list.

        A listed goal about which no node has reported is included too.
        """
        reports: dict[str, dict[str, GoalReport]] = {entry.goal.id: {} for entry in self._kept.entries or ()}
        for node, response in answers.items():
            for report in response.goals:
                reports.setdefault(report.id, {})[node] = report
        return reports

    async def _ask_all(self) -> dict[str, GoalReports | None]:
        """Return the reports of the other nodes that have goals, or that do not know their goals yet.

        A node that does not respond maps to None.

        The result is cached for `(number of nodes) / REQUESTS_PER_SECOND` seconds, to limit the load on the cluster.
        """
        clock = asyncio.get_running_loop().time
        if clock() < self._fresh_until:
            return self._answers
        asked = (
            self._advertisements.nodes(AdvertisementKind.GOALS)
            | self._advertisements.nodes(AdvertisementKind.UNDECIDED)
        ) - {self._advertisements.me}
        responses, _ = await self._others.ask_all(asked, GOALS, GoalQuestion(), CLUSTER_SECONDS)
        self._answers = {name: responses.get(name) for name in asked}
        self._fresh_until = clock() + len(asked) / REQUESTS_PER_SECOND
        return self._answers

    def _report(self, progress: GoalProgress) -> GoalReport:
        goal = progress.goal
        kept_copy = self._kept_copies.get(progress.goal.id)
        job = progress.job
        reference = goal.reference
        version = _version_of(reference, kept_copy)
        size = _size_of(progress, kept_copy)
        return GoalReport(
            id=goal.id,
            reason="kept",
            state=progress.state,
            why=progress.why if self._is_shown(goal) else _without_name(progress.why, reference),
            name=None,
            aliases=list(map(alias, _spellings(reference, version))),
            is_required=self._kept.is_required(goal),
            is_deleted=self._is_deleted(progress),
            is_private=kept_copy is not None and kept_copy.is_private,
            version=version,
            content=kept_copy.content if kept_copy else None,
            seen_at=kept_copy.seen_at if kept_copy else 0.0,
            size=size,
            done=job.progress.done if job else size or 0,
            stays=self._stays(progress),
            ready_for=progress.ready_for,
            was_named=kept_copy is not None and kept_copy.was_named,
        )

    def _report_prepared(self, prepared: Prepared) -> GoalReport:
        image = prepared.image
        known = self._facts.of(scope_of(image.location))
        is_public = known.allows(PUBLIC) and known.shown(content_id(ContentKey(str(image.digest))), PUBLIC) is not None
        has_name = is_shown(self._consent, is_anonymous=is_public)
        return GoalReport(
            id=id_of_goal("prepared", image, ALL_FILES),
            reason="prepared",
            state=prepared.state,
            why=prepared.why if has_name else _without_name(prepared.why, image),
            name=str(image) if has_name else None,
            aliases=list(map(alias, _spellings(image, str(image.digest)))),
            is_required=True,
            is_deleted=False,
            is_private=False,
            version=str(image.digest),
            seen_at=0.0,
            size=self._preparer.size_of(image),
            done=0,
        )

    def _stays(self, progress: GoalProgress) -> bool:
        """Return whether other nodes can rely on this node's copy, and so give up their own."""
        goal = progress.goal
        return (
            progress.is_checked
            and progress.access is not None  # Otherwise the grants could be lost with the other node's copy.
            and self._kept_copies.is_saved(goal.id)
            and self._versions.stays(goal)
            and self._kept_copies.whole(goal.id) is not None
        )

    def _is_lacking(self, progress: GoalProgress) -> bool:
        """Return whether a goal counts as a missing copy on this node.

        There are two such cases:

        - This node is required to keep the goal, but the goal is not ready.
        - This node has a complete copy, but its last attempt to check or update the copy has failed.
        """
        is_useless = progress.state == "failed" and self._kept_copies.whole(progress.goal.id) is not None
        return is_useless or (progress.state != "ready" and self._kept.is_required(progress.goal))

    def _is_deleted(self, progress: GoalProgress) -> bool:
        return (kept_copy := self._kept_copies.whole(progress.goal.id)) is not None and kept_copy.is_deleted

    def _is_shown(self, goal: Goal) -> bool:
        """Return whether all clients may see the name of a goal, by the same rule as in the lists of cached content."""
        reference = goal.reference
        kept_copy = self._kept_copies.get(goal.id)
        is_anonymous = not (isinstance(reference, FileReference) and "?" in reference.url)
        return is_shown(
            self._consent, is_anonymous=is_anonymous, is_private_model=kept_copy is not None and kept_copy.is_private
        )

    def _name(self, entries: Sequence[ListEntry], by_node: Mapping[str, GoalReport], *, has_key: bool) -> str | None:
        if not entries:
            names = (report.name for report in by_node.values() if is_shown(self._consent, is_anonymous=True))
            return next(filter(None, names), None)
        if self._is_shown(entries[0].goal) and not any(report.is_private for report in by_node.values()):
            reference = entries[0].goal.reference
            return exact_text(reference) if has_key else str(reference)
        return f"entry {(self._kept.entries or []).index(entries[0]) + 1} of the list"


def _aliases(entries: Sequence[ListEntry], by_node: Mapping[str, GoalReport]) -> set[str]:
    listed = {alias(entry.goal.reference) for entry in entries}
    return listed.union(*(report.aliases for report in by_node.values()))


def _spellings(reference: Reference, version: str | None) -> list[Reference]:
    """Return the references by which a status request can look up a goal. For an image, tag and digest both work."""
    if not isinstance(reference, ImageReference):
        return [reference]
    by_digest = replace(reference, digest=Digest.parse(version) if version else None)
    if not reference.tag:
        return [reference, by_digest]
    return [reference, by_digest, replace(reference, digest=None)]


def _version_of(reference: Reference, kept_copy: KeptCopy | None) -> str | None:
    if kept_copy is not None:
        return kept_copy.version
    if isinstance(reference, ImageReference) and reference.digest is not None:
        return str(reference.digest)
    return None


def _size_of(progress: GoalProgress, kept_copy: KeptCopy | None) -> int | None:
    if progress.job is not None:
        return progress.job.total
    return None if kept_copy is None else sum(kept_copy.parts.values())


def _faults(answers: Mapping[str, GoalReports]) -> list[str]:
    """Return each distinct fault once, prefixed with the name of the first node that reports it."""
    faults: dict[str, str] = {}
    for node, response in answers.items():
        for fault in response.faults:
            faults.setdefault(fault, f"{node}: {fault}")
    return list(faults.values())


def _without_name(why: str | None, reference: Reference) -> str | None:
    return why and why.replace(_secret_part(reference), "…")


def _secret_part(reference: Reference) -> str:
    """Return the text that must be removed from an error message if the name of the content is hidden."""
    if isinstance(reference, ImageReference | ModelReference):
        return reference.repository
    return str(reference).removesuffix("?…").split("/", 3)[-1] or "?"
