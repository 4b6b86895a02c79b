"""Rules 0 to 2 for the file and the model."""

import math
import time
from typing import Any

from tests.search.histories.machine import TTL_SECONDS, Machine
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.upstream import Answered, Reply
from tests.search.histories.versions import repository_of


class Downloads:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream = world, world.upstream
        self._refused_at: dict[tuple[Machine, str | None, str], float] = {}
        """By node, user and tag: when a client has last got upstream's refusal."""

    def forget(self, node: str) -> None:
        """A new machine has taken its name."""
        self._refused_at = {key: at for key, at in self._refused_at.items() if key[0].name != node}

    def _given(self, tag: str, user: str | None) -> list[Answered]:
        return [one for one in self._upstream.answers_to(user, repository_of(tag)) if one.status == 200]

    def is_refused(self, visit: Visit, tag: str) -> bool:
        """Whether a node has refused a client that upstream has not accepted since."""
        at = self._refused_at.get((visit.machine, visit.user, tag), math.inf)
        return time.monotonic() > at + TTL_SECONDS + 1 and all(one.at < at - 1 for one in self._given(tag, visit.user))

    def check(self, visit: Visit, tag: str, path: str, reply: Reply, *, was_refused: bool) -> None:
        """Judge a node's response, and learn from it."""
        # In an outage, a node may repeat the challenge that another node has got.
        if reply.status == 401 and visit.is_undisturbed and not self._upstream.is_down:
            self._refused_at.setdefault((visit.machine, visit.user, tag), time.monotonic())
            self._world.keepers.note_refusal(visit, visit.user, repository_of(tag))
        if reply.status != 200:
            return
        got, commit = f"{visit} has got {path} of {tag}", reply.headers.get("X-Repo-Commit")
        sent = [one for one in self._upstream.pushed[tag] if one.files[path] == reply.body and commit in (None, one.id)]
        if not sent:
            raise Violation(0, f"{visit} has got wrong bytes for {path} of {tag}")
        was_public = bool(self._given(tag, None))
        if not (was_public or self._given(tag, visit.user)):
            raise Violation(1, f"{got} without ever being accepted")
        limit = first_of({Limit.PUBLIC_UNTIL_REFUSED: was_public and visit.user is not None})
        if was_refused and self.is_refused(visit, tag):
            self._world.excuse(Violation(2, f"{got} after that node's refusal"), limit)
        elif self._world.keepers.must_refuse(visit, visit.user, sent[-1]):
            self._world.excuse(Violation(7, f"{got}, although a keeper must know of the refusal"), limit)

    def worth_repeating(self) -> list[tuple[Machine, str | None, str]]:
        """The last clients that were refused."""
        return list(self._refused_at)[-2:]
