"""Rule 9, which is the table of docs/outages.md for images; and rules 0 and 1 for the histories about starts."""

import math
import time
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from tests.search.histories.clients import PULL_SECONDS, SILENT_PULL_SECONDS
from tests.search.histories.machine import Machine
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.ready import REPEAT_SECONDS
from tests.search.histories.rules.violations import Violation
from tests.search.histories.starts.catalog import HONEST, READERS
from tests.search.histories.starts.pull import Pull
from tests.search.histories.upstream import DROPS, FIREWALL, HANGS, NO_TOKENS, ROBOT
from tests.search.histories.versions import Version

AFTERMATH_SECONDS = 3.0
"""Until a node has listed a new image, has asked the registry about it, and has advertised it."""

QUICK_PULL_SECONDS = 8.0
"""If requests fail at once, a node needs about a second to notice that, for each of containerd's first attempts."""

TRUSTED_SECONDS, RETRY_SECONDS = 120.0, 240.0
"""After containerd's timeout, it is spared the registry for at least the first time, and at most the second."""

_PUBLIC_PARTS = {digest for one in HONEST.values() if one.repository not in READERS for digest in one.parts}


class Row(Enum):
    """The first words of a row of the table."""

    KEPT = "Anything in `peerd.keep` that is shown as ready"
    PUBLIC = "A public image that some node has"
    SECRET = "A private image that some node has"
    NODE = "A private image that peerd has pulled with its own node credential"
    MISSING = "An image or layer that no node has"


Rows = dict[Row, Limit | None]
"""The rows that promise a start, each with the limit that would excuse a failure."""


@dataclass(frozen=True)
class _Pulled:
    """containerd has got an image. `machine` is None once that node was replaced.

    Attributes:
        secret: the user whose secret has pulled it through peerd.
        is_by_node: whether the node credential was enough for it.
        is_past_node: whether containerd has pulled it without peerd.
        is_forgotten: whether that node was replaced, and then no keeper was left to know of the pull.
    """

    machine: Machine | None
    image: Version
    at: float
    secret: str | None = None
    is_by_node: bool = False
    is_past_node: bool = False
    is_forgotten: bool = False


class Starts:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines.values()
        self._pulled: list[_Pulled] = []
        self._cached: dict[Machine, set[str]] = {one: set() for one in self._machines}
        """The layers that containerd has got from its node, and has discarded."""
        self._with_past_pulls: set[str] = set()
        """The parts of all images that were pulled without peerd."""
        self._timed_out_at: dict[Machine, float] = {}
        """When a pull has last ended in which containerd had timed out for a tag, since the node has started."""
        self.aftermath_seconds = AFTERMATH_SECONDS + 2 * world.plugin_seconds
        """The plugin may first have to end its run for another repository."""

    # Steps

    def note_pull(self, pull: Pull, rows: Rows) -> None:
        """`rows` are those that have promised it."""
        machine, image = pull.visit.machine, pull.image
        if machine.containerd.discards_layers:
            self._cached[machine] |= pull.from_node & image.layers.keys()
        may_node_read = machine.has_credential and ROBOT in READERS.get(image.repository, ())
        is_by_node = rows.get(Row.NODE, True) is None if self._upstream.outage else may_node_read
        # In an outage, the node may have served the client for another reason than its secret.
        is_by_secret = pull.has_sent_secret and (Row.SECRET in rows or not self._upstream.outage)
        secret = (
            pull.visit.user if is_by_secret and self._upstream.may_read(pull.visit.user, image.repository) else None
        )
        self._pulled.append(_Pulled(machine, image, time.monotonic(), secret, is_by_node))

    def note_pull_past(self, pull: Pull) -> None:
        self._pulled.append(_Pulled(pull.visit.machine, pull.image, time.monotonic(), is_past_node=True))
        self._with_past_pulls |= pull.image.parts.keys()

    def interrupt(self, machine: Machine | None = None) -> None:
        """An outage begins, or a node ends, before the aftermath of the latest pulls is over.

        docs/outages.md says that such pulls may not count.
        """
        self._pulled = [one for one in self._pulled if self._is_over(one) or machine not in (None, one.machine)]

    def note_restart(self, machine: Machine) -> None:
        """Layers that were only in its memory are gone."""
        self.interrupt(machine)
        self._timed_out_at.pop(machine, None)
        self._cached[machine] = {digest for digest in self._cached[machine] if machine.data_file(digest).exists()}

    def forget(self, machine: Machine) -> None:
        """A new machine has taken its name."""
        self._pulled = [replace(one, machine=None) if one.machine is machine else one for one in self._pulled]
        self._pulled = [
            one if one.machine or self._world.kept.copies(one.image.tag) else replace(one, is_forgotten=True)
            for one in self._pulled
        ]
        self._cached[machine] = set()
        self._timed_out_at.pop(machine, None)

    def _is_over(self, pulled: _Pulled) -> bool:
        return time.monotonic() >= pulled.at + self.aftermath_seconds

    # Availability

    def rows_for(self, pull: Pull) -> Rows:
        machine, image, outage = pull.visit.machine, pull.image, self._upstream.outage
        if outage is None or image.foreign or not self._world.is_settled:
            return {}
        rows: Rows = {}
        client_groups = {one.ready().get(image) for one in self._machines if image.tag in one.listed}
        if "everybody" in client_groups or ("nodes" in client_groups and machine.has_credential):
            rows[Row.KEPT] = None
        pulled = [one for one in self._pulled if one.image is image and self._is_over(one)]
        by_secret = [one for one in pulled if one.secret and one.secret == pull.visit.user]
        if "accepted" in client_groups and by_secret:
            rows.setdefault(Row.KEPT, first_of({Limit.REPLACED: all(one.is_forgotten for one in by_secret)}))
        if not any(self._has(one) for one in pulled):
            return rows
        if image.repository not in READERS:
            is_past = not self._with_past_pulls.isdisjoint(image.parts)
            rows[Row.PUBLIC] = first_of(
                {
                    Limit.ONLY_RATE_LIMITED: is_past and outage in ("429", FIREWALL),
                    Limit.FIRST_TIMEOUT: is_past and outage == HANGS,
                }
            )
        by_node = [one for one in pulled if one.is_by_node and machine.has_credential]
        for row, some in ((Row.SECRET, by_secret), (Row.NODE, by_node)):
            if some:
                are_replaced = not any(one.machine for one in some)
                rows[row] = first_of({Limit.WITNESSES_REPLACED: are_replaced})
        return rows

    def _has(self, pulled: _Pulled) -> bool:
        """Whether that node still has the image, and each layer that it lacks is on another node."""
        if pulled.machine is None or pulled.image.tag not in pulled.machine.containerd.stored:
            return False
        return all(
            any(one.containerd.has(digest) or digest in self._cached[one] for one in self._machines)
            for digest in pulled.image.parts
        )

    def check_start(self, pull: Pull, rows: Rows, seconds: float, *, has_started: bool) -> None:
        """`seconds` do not include containerd's own wait for the registry."""
        outage, counts = self._upstream.outage, self._world.counts
        what = f"in the outage {outage!r}, the pull of {pull.image.tag} by {pull.visit} has got {pull.statuses}"
        if outage is None and not has_started and not pull.image.foreign:
            assert not self._upstream.may_read(pull.visit.user, pull.image.repository), what
        if rows and not has_started:
            if Row.SECRET in rows and self._was_hidden_from_node(pull, seconds):
                rows = rows | {Row.SECRET: Limit.HIDDEN_FROM_NODE}
            limit = None if None in rows.values() else next(iter(rows.values()))
            self._world.excuse(Violation(9, f"{what}, against the rows {[row.name for row in rows]}"), limit)
        elif rows and seconds > {DROPS: PULL_SECONDS, HANGS: SILENT_PULL_SECONDS}.get(outage, QUICK_PULL_SECONDS):
            raise Violation(9, f"{what}, and has taken {seconds:.0f} s")
        elif rows:
            counts.update(row.value for row in rows)
        elif outage and self._was_never_sent(pull.image):
            if has_started or 0 in pull.statuses:
                raise Violation(9, f"{what}, but no node has that image, so the pull must end with an error")
            counts[Row.MISSING.value] += 1

    def check_timeouts(self, pull: Pull, began: float, *, is_promised: bool) -> None:
        """Only the first pod waits for a registry that drops packets, but containerd tries it again within minutes."""
        if self._upstream.outage != DROPS:
            return
        machine = pull.visit.machine
        since = began - self._timed_out_at.get(machine, -math.inf)
        what = f"{since:.0f} s after containerd's timeout, the pull of {pull.image.tag} by {pull.visit}"
        if is_promised and since < TRUSTED_SECONDS:
            if pull.timeouts:
                raise Violation(9, f"{what} has waited for the registry again")
            self._world.counts["a later pod has not waited for a silent registry"] += 1
        if since > RETRY_SECONDS and not (pull.timeouts or pull.image.tag in machine.listed):
            raise Violation(9, f"{what} has got a stale tag, although containerd might reach the registry")
        if pull.has_timed_out_for_tag:
            self._timed_out_at[machine] = time.monotonic()

    def check_load(self, pull: Pull, limited: list[str]) -> None:
        """A pull adds one request for each identity to a rate limit. Keepers send requests of their own."""
        machine = pull.visit.machine
        identities = (1 + pull.has_sent_secret) * (1 + machine.has_credential)
        if len(limited) > identities and not machine.listed and not pull.image.foreign:
            others = [one for one in limited if one != pull.failed_at or one not in pull.image.layers]
            limit = first_of({Limit.MISSING_LAYER: len(others) <= identities})
            message = f"the pull of {pull.image.tag} by {pull.visit} has cost {len(limited)} requests with 429"
            self._world.excuse(Violation(9, message), limit)
        self._world.counts["a pull has met a rate limit"] += bool(limited)

    def check_kept(self, image: Version) -> None:
        """A listed image needs no node credential if a pod has pulled it with its secret."""
        is_pulled = any(one.image is image and one.secret and self._has(one) for one in self._pulled)
        if self._upstream.outage or not (is_pulled and all(image.tag in one.listed for one in self._machines)):
            return
        if not any(image in one.ready() for one in self._machines):
            states = {one.name: [(report.state, report.why) for report in one.reports()] for one in self._machines}
            raise Violation(9, f"a pod has pulled {image.tag}, but it does not become ready: {states}")
        self._world.counts["an image that a pod has pulled is kept"] += 1

    def _was_hidden_from_node(self, pull: Pull, seconds: float) -> bool:
        """Whether a pull has got only the 404 with which the registry has just denied the node credential."""
        since = time.monotonic() - seconds - REPEAT_SECONDS
        answers = self._upstream.answers_to(ROBOT, pull.image.repository)
        is_hidden = any(one.at > since and one.status == 404 and not one.is_allowed for one in answers)
        return is_hidden and self._upstream.outage == NO_TOKENS and set(pull.statuses) == {404}

    def _was_never_sent(self, image: Version) -> bool:
        is_pulled = image.id in self._with_past_pulls
        return not is_pulled and all(one.reference != image.id for one in self._upstream.answers)

    # Access

    def _is_public(self, digest: str) -> bool:
        """Whether it is in an honest public image, or a node has found that a forger has published it."""
        given = (one.reference for one in self._upstream.answers if (one.user, one.status) == (None, 200))
        return digest in _PUBLIC_PARTS or digest in given

    def check_right(self, pull: Pull, digest: str, body: bytes | None) -> None:
        """A node has sent a part, or has said that it is there."""
        visit, image = pull.visit, pull.image
        got = f"{visit} has got {digest} of {image.tag}"
        if body not in (None, image.parts[digest]):
            raise Violation(0, f"{got} with wrong bytes")
        if digest in image.foreign:
            raise Violation(1, f"{got}, which the registry does not have in that repository")
        users = [visit.user if pull.has_sent_secret else None]
        users += [ROBOT] if visit.machine.has_credential and not visit.is_at_pod_listener else []
        answers = (one for user in users for one in self._upstream.answers_to(user, image.repository))
        if not (self._is_public(digest) or image.repository not in READERS or any(one.is_allowed for one in answers)):
            raise Violation(1, f"{got} without ever being accepted")
