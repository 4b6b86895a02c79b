"""The access list of a kept repository or URL: when upstream last authorized and denied each principal.

A principal is the hash of a credential. The replicas of kept content store the list, and other nodes consult it during
an outage. Each line of the list has a kind (`LineKind`), a principal and a date, and the newest response for a
principal decides.

Two lists are merged by taking the later date of each line. So nodes reach the same result, however often and in
whatever order they exchange their lists.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from app.access.formats import Line, LineKind, expendable_first, line_text, parse_line, user_line, users_of

LIST_MAX = 256
"""The default limit for the entries of one kind in an access list. Beyond it, the oldest entries are dropped.

The limit lets a full list fit into one request between nodes.
"""

MINOR_MAX = 32
"""The maximum number of `ONE_PULL` entries (registry tokens) in an access list.

The same limit applies separately to `REPLICA` entries (the passwords of replicas). It lets a full list fit into one
request between nodes.
"""

POD_LINES_MAX = 256
"""The maximum number of `POD` entries in an access list, so that the list fits into one request between nodes.

Each such entry records that a pod got one blob, manifest or file with one password.
"""

USERS_MAX = 64
"""The maximum number of accepted passwords for which an access list also records the user.

These passwords stay when the list is full, so that a flood of other credentials cannot displace them.
"""

UNDATED: Final = 0
"""The date for a grant whose real date is unknown, such as a grant from before the repository was on the keep list. It
is the earliest date, so any denial overrides such a grant."""

CLOCKS_AGREE_MS = 1000
"""If another node's clock seems to differ from this node's clock by less than this, that node's dates are not
corrected. The difference may be just the time that the message took."""

_GRANTS: Final = (LineKind.ACCEPTED, LineKind.ONE_PULL)
_ACCEPTANCES: Final = (*_GRANTS, LineKind.CLEARED)
_AUTHORIZING: Final = (*_GRANTS, LineKind.REPLICA)
_NEVER: Final = -1


@dataclass(frozen=True, slots=True)
class AccessList:
    """An immutable list of the credentials that upstream has authorized or denied for one repository or URL.

    `dates` maps each entry of the list to its date, in milliseconds since the epoch.
    """

    dates: Mapping[Line, int] = field(default_factory=dict)

    @classmethod
    def parse(cls, texts: Iterable[str]) -> "AccessList":
        """Parse the entries of an access list. Invalid entries are skipped."""
        return _latest(filter(None, map(parse_line, texts)))

    def texts(self) -> list[str]:
        """Return each entry of this access list as a string, in the format that `parse` reads."""
        return [line_text(line, date) for line, date in self.dates.items()]

    def __bool__(self) -> bool:
        return bool(self.dates)

    def __or__(self, other: "AccessList") -> "AccessList":
        """Merge two access lists. An entry that is in both lists gets the later date."""
        return _latest([*self.dates.items(), *other.dates.items()])

    # Queries

    def denies(self, principal: str) -> bool:
        """Return whether upstream's latest response to a principal was a denial.

        If a denial and an authorization have the same date, the denial wins.
        """
        denied_at = self._date(principal, LineKind.DENIED)
        return denied_at != _NEVER and denied_at >= self._date(principal, *_ACCEPTANCES)

    def denied(self) -> set[str]:
        """Return all principals whose latest response from upstream was a denial."""
        return set(filter(self.denies, self.principals(LineKind.DENIED)))

    def accepts(self, principal: str) -> bool:
        """Return whether a principal may read the kept content of the scope."""
        return any(self.has_in_force(Line(kind, principal)) for kind in _AUTHORIZING)

    def accepted(self) -> set[str]:
        """Return all principals that may read the kept content of the scope."""
        return set(filter(self.accepts, self.principals(*_AUTHORIZING)))

    def has_in_force(self, line: Line) -> bool:
        """Return whether the access list has the entry `line`, and no denial overrides that entry."""
        return line in self.dates and not self._is_outranked(line, self.dates[line])

    def principals(self, *kinds: LineKind) -> set[str]:
        """Return the principals that have an entry of one of these kinds, or of any kind if none is given.

        The result includes principals whose entry was overridden by a later response from upstream.
        """
        return {line.principal for line in self.dates if not kinds or line.kind in kinds}

    def _date(self, principal: str, *kinds: LineKind) -> int:
        return max(self.dates.get(Line(kind, principal), _NEVER) for kind in kinds)

    # Changes

    def on_own_clock(self, ahead_ms: int) -> "AccessList":
        """Return another node's list with its dates converted to this node's clock.

        `ahead_ms` is how far the other node's clock is ahead, and is negative if that clock is behind.

        - If the other clock is ahead, all dates are moved back.
        - If the other clock is behind, only the dates of current denials are moved forward. The clock may merely seem
          behind because the message was delayed. Moving a grant forward could then make it override a newer denial.
        """
        if abs(ahead_ms) < CLOCKS_AGREE_MS:
            return self
        ahead_ms = round(ahead_ms, -3)  # Round to seconds, or each exchange would shift the dates by its own duration.
        in_force = self.only_denials().dates

        def moved(line: Line, date: int) -> int:
            return max(UNDATED, date - (ahead_ms if line in in_force else max(ahead_ms, 0)))

        return AccessList({line: moved(line, date) for line, date in self.dates.items()})

    def without_future(self, now: int) -> "AccessList":
        """Return this list with each authorization that is dated in the future reset to the earliest date, `UNDATED`.

        Future dates appear after this node's clock was set back. Such authorizations would override every new denial
        until the clock has caught up. `now` is in milliseconds since the epoch.
        """
        future = (line for line, date in self.dates.items() if date > now + CLOCKS_AGREE_MS)
        return AccessList({**self.dates, **{line: UNDATED for line in future if line.kind in _ACCEPTANCES}})

    def without_grants(self) -> "AccessList":
        """Return this access list without the entries that authorize a principal.

        A node that is not a replica stores other nodes' lists in this form, because it might miss a later denial. If a
        removed grant had overridden a denial, a `CLEARED` entry takes its place, so that the denial does not apply
        again.
        """
        others = [(line, date) for line, date in self.dates.items() if line.kind not in _AUTHORIZING]
        ended = [(one, self._date(one, *_GRANTS)) for one in self.principals(LineKind.DENIED) - self.denied()]
        return _latest([*others, *((Line(LineKind.CLEARED, one), date) for one, date in ended if date != _NEVER)])

    def only_denials(self) -> "AccessList":
        """Return a list with only the denials that are still in force."""
        lines = (Line(LineKind.DENIED, principal) for principal in self.denied())
        return AccessList({line: self.dates[line] for line in lines})

    def trimmed(self) -> "AccessList":
        """Return this list cut down to the limit for each kind of entry, by dropping the oldest entries.

        Up to `USERS_MAX` passwords with a known user stay, however old they are. A grant that a denial overrides is
        always dropped, because it would otherwise become valid again once the denial is dropped.
        """
        by_kind: defaultdict[LineKind, list[Line]] = defaultdict(list)
        for date, line in sorted((date, line) for line, date in self.dates.items()):
            if not self._is_outranked(line, date):
                by_kind[line.kind].append(line)
        users = users_of(by_kind[LineKind.ACCEPTED] + by_kind[LineKind.USER])
        protected = expendable_first(list(users), users)[-USERS_MAX:]
        by_kind[LineKind.USER] = [user_line(principal, users[principal]) for principal in protected]
        by_kind[LineKind.ACCEPTED].sort(key=lambda line: line.principal in protected)
        limits = {LineKind.ONE_PULL: MINOR_MAX, LineKind.REPLICA: MINOR_MAX, LineKind.POD: POD_LINES_MAX}
        remaining = (lines[-limits.get(kind, LIST_MAX) :] for kind, lines in by_kind.items())
        return AccessList({line: self.dates[line] for lines in remaining for line in lines})

    def _is_outranked(self, line: Line, date: int) -> bool:
        if line.kind is LineKind.REPLICA:
            return self.denies(line.principal)
        return line.kind in _ACCEPTANCES and date <= self._date(line.principal, LineKind.DENIED)


def _latest(lines: Iterable[tuple[Line, int]]) -> AccessList:
    dates: dict[Line, int] = {}
    for line, date in lines:
        dates[line] = max(date, dates.get(line, date))
    return AccessList(dates)
