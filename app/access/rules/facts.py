"""The two kinds of fact from which peerd decides access, and the collection of the facts about one scope.

A `Verdict` says that upstream has allowed or denied a principal. A `Contains` says that the scope has some content.
Facts are merged by taking the later date, so nodes reach the same result in whatever order they learn them.

Facts are stored and sent as they are defined here, so a change of a field, a value or a hash needs a step in
`app.migrations` (docs/development/design.md, Formats).
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import chain
from typing import Final

from app.content.key import ContentKey, common_name

PUBLIC: Final = "anonymous"
"""The principal of requests without a credential."""

THIS_NODE: Final = "node"
"""The principal of this node, whatever its current password is. Its facts are never sent to peers."""

SOME_CREDENTIAL: Final = "credential"
"""In `Contains.shown_to`: the registry has shown the content to a credential, and it does not matter to which."""

IMPORTER: Final = "import"
"""In `Contains.shown_to`: no registry has shown the content. It belongs to an image that was imported from a file."""

KEPT_AS_PUBLIC: Final = "kept as public"
"""In `Contains.shown_to`: a node keeps the content, which was public when it was kept. This fact is never stored, so
that it ends with the kept copy."""

SENDER: Final = "sent"
"""In `Contains.shown_to`: this node's copy may be served for the scope, although it may have come from another host.
The scope's host has sent the same bytes, or has claimed them while they were public."""

DOWNLOADER: Final = "downloaded"
"""In `Contains.shown_to`: this node has begun to download the content for the scope, so its copy may be from there."""

ABOUT_OWN_COPY: Final = frozenset({SENDER, DOWNLOADER})

LOGIN_USER: Final = "login"
"""The `Verdict.user` of a verdict on a password itself, which applies to all repositories of its registry."""

UNDATED: Final = 0
"""The date of a fact that this version of peerd has not heard from upstream. It counts only in an outage."""

CLOCKS_AGREE_MS: Final = 1000
"""Clocks that seem to differ by less than this are not corrected. The difference may be the time that a message
took."""

PRINCIPALS_MAX = 256
"""For how many credentials that upstream has allowed a scope has facts. The same limit applies separately to the
credentials that it has only denied, so that made-up credentials cannot displace the denial of a revoked one."""

PASSWORDS_MAX = 64
"""For how many passwords of one user a scope has facts. Clouds keep issuing passwords for one user name."""


class Outcome(StrEnum):
    """What upstream has said about a principal."""

    ALLOWED = "allowed"
    """It may read what upstream has shown to it, or to anonymous requests."""

    MEMBER = "member"
    """It was allowed where anonymous requests are not, so it may also read what upstream has shown to others."""

    VOUCHED = "vouched"
    """It is the new password of a keeper that is a `MEMBER`. Upstream may not have seen it, so this ends no denial."""

    DENIED = "denied"
    """401 or 403."""

    HIDDEN = "hidden"
    """A 404 that a keeper has shown to be a denial, by getting the same content."""

    REFUSED = "refused"
    """Another 4xx or a login page. This says nothing about the rest of a repository, and is not sent to peers."""

    MISSING = "missing"
    """Like `REFUSED`, but a 404, which no longer counts if kept content turns out to be deleted."""


ALLOWING: Final = frozenset({Outcome.ALLOWED, Outcome.MEMBER})
GRANTING: Final = ALLOWING | {Outcome.VOUCHED}
MEMBERSHIP: Final = frozenset({Outcome.MEMBER, Outcome.VOUCHED})
DENYING: Final = frozenset({Outcome.DENIED, Outcome.HIDDEN})


@dataclass(frozen=True, slots=True)
class Verdict:
    """Upstream has allowed or denied a principal in a scope.

    Attributes:
        date: in milliseconds since the epoch.
        user: for a password, a short hash of the user name.
        content: the `content_id` of the one blob or manifest that upstream has refused; otherwise empty.
        wants_password: whether the denial of an anonymous request has offered only `Basic` authentication.
    """

    principal: str
    outcome: Outcome
    date: int
    user: str = ""
    content: str = ""
    wants_password: bool = False

    @property
    def slot(self) -> object:
        """Among the facts about one principal or content, a newer fact replaces the fact with the same slot."""
        return self.principal, self.outcome

    @property
    def is_grant(self) -> bool:
        """Whether the fact can give a client access."""
        return self.outcome in GRANTING


@dataclass(frozen=True, slots=True)
class Contains:
    """A scope contains a blob, a manifest, or a version of a file or model.

    Upstream may show each client other content in one scope, so the fact says who has seen it.

    Attributes:
        content: a `content_id`.
        shown_to: a principal, `SOME_CREDENTIAL`, `IMPORTER`, `KEPT_AS_PUBLIC`, `SENDER` or `DOWNLOADER`.
        date: in milliseconds since the epoch.
        size: the size in bytes that upstream has reported; None for any size. If the content has another size, the
            response was a login page, and the fact does not count.
        host: for content with a digest, the `Repositories.host_id` of the host that has claimed to have it.
        to_pod: whether the request came from the pod listener.
    """

    content: str
    shown_to: str
    date: int
    size: int | None = None
    host: str = ""
    to_pod: bool = False

    @property
    def principal(self) -> str | None:
        """The principal in `shown_to`, or None."""
        return None if self.shown_to in (SOME_CREDENTIAL, IMPORTER, KEPT_AS_PUBLIC, *ABOUT_OWN_COPY) else self.shown_to

    @property
    def slot(self) -> object:
        """See `Verdict.slot`."""
        return self.shown_to, self.to_pod

    @property
    def is_grant(self) -> bool:
        """See `Verdict.is_grant`."""
        return True


Fact = Verdict | Contains


def is_about_login(fact: Fact) -> bool:
    """Return whether a fact is a verdict on a password itself, and not on its access to one repository."""
    return isinstance(fact, Verdict) and fact.user == LOGIN_USER


def content_id(key: ContentKey) -> str:
    """Return the hash by which facts know some content. It is the same before and after the content is verified."""
    return hashlib.sha256(common_name(key.text).encode()).hexdigest()[:32]


class Facts:
    """What is known about one scope."""

    __slots__ = ("_of_contents", "_of_principals")

    def __init__(self, facts: Iterable[Fact] = ()) -> None:
        self._of_principals: dict[str, tuple[Verdict, ...]] = {}
        self._of_contents: dict[str, tuple[Fact, ...]] = {}
        for fact in facts:
            self.add(fact)

    def __iter__(self) -> Iterator[Fact]:
        return chain(self.all_verdicts(), *self._of_contents.values())

    def __bool__(self) -> bool:
        return bool(self._of_principals or self._of_contents)

    def verdicts(self, principal: str) -> tuple[Verdict, ...]:
        """Return the verdicts on a principal that apply to the whole scope."""
        return self._of_principals.get(principal, ())

    def all_verdicts(self) -> Iterator[Verdict]:
        """Yield the verdicts on all principals that apply to the whole scope."""
        return chain(*self._of_principals.values())

    def about(self, content: str) -> tuple[Fact, ...]:
        """Return the facts about some content."""
        return self._of_contents.get(content, ())

    def shown(self, content: str, to: str, *, to_pod: bool = False) -> Contains | None:
        """Return the fact that upstream has shown some content to a principal, or None."""
        proofs = (one for one in self.about(content) if isinstance(one, Contains))
        return next((one for one in proofs if one.slot == (to, to_pod)), None)

    def date(self, principal: str, outcomes: Iterable[Outcome]) -> int:
        """Return the date of the newest verdict on a principal with one of these outcomes, or -1."""
        return max((one.date for one in self.verdicts(principal) if one.outcome in outcomes), default=-1)

    def denies(self, principal: str) -> bool:
        """Return whether the newest verdict on a principal is a denial. A denial wins a tie."""
        return self.date(principal, DENYING) >= max(UNDATED, self.date(principal, ALLOWING))

    def was_allowed(self, principal: str) -> bool:
        """Return whether a principal has ever been allowed, even if it was denied since."""
        return self.date(principal, GRANTING) >= UNDATED

    def allows(self, principal: str) -> bool:
        """Return whether a principal has been allowed, and was not denied since."""
        return self.was_allowed(principal) and not self.denies(principal)

    def is_public_since(self, date: int) -> bool:
        """Return whether anonymous requests were allowed after `date`, and not denied since."""
        return self.allows(PUBLIC) and self.date(PUBLIC, ALLOWING) > date

    def is_member(self, principal: str) -> bool:
        """Return whether a principal may read all that the scope contains.

        After a denial, it must become a member anew. It may since have been allowed only for public content.
        """
        return self.date(principal, MEMBERSHIP) > self.date(principal, DENYING) and not self.denies(principal)

    @property
    def has_members(self) -> bool:
        """Whether a registry has shown some content of the scope to a credential that it may hide from others."""
        return any(isinstance(one, Contains) and one.shown_to == SOME_CREDENTIAL for one in self)

    @property
    def is_private(self) -> bool:
        """Whether some of the scope's content needs a credential, as far as is known."""
        return self.denies(PUBLIC) or any(one.outcome is Outcome.MEMBER for one in self.all_verdicts())

    def is_for_peers(self, fact: Fact) -> bool:
        """Return whether one of these facts may be sent to other nodes.

        A credential that was never allowed may be a mistyped password, whose hash should not be spread.
        """
        if fact.principal == THIS_NODE or (isinstance(fact, Contains) and fact.shown_to in ABOUT_OWN_COPY):
            return False
        if fact.is_grant:
            return True
        is_denial = isinstance(fact, Verdict) and fact.outcome in DENYING
        return is_denial and (fact.principal == PUBLIC or self.was_allowed(fact.principal or ""))

    def add(self, fact: Fact) -> bool:
        """Add a fact, unless it is known with the same or a later date. Return whether it was added."""
        if isinstance(fact, Verdict) and not fact.content:
            return _put(self._of_principals, fact.principal, fact)
        return _put(self._of_contents, fact.content, fact)

    def remove(self, fact: Fact) -> None:
        """Remove a fact."""
        if isinstance(fact, Verdict) and not fact.content:
            _drop(self._of_principals, fact.principal, lambda one: one == fact)
        else:
            _drop(self._of_contents, fact.content, lambda one: one == fact)

    def surplus(self) -> list[Fact]:
        """Return the facts about the principals that are beyond the limits.

        The oldest credential of the user with the most credentials goes first. All facts about it go together, because
        a grant would count again without its denial.
        """
        if len(self._of_principals) <= PASSWORDS_MAX:
            return []
        newest_first = sorted(
            self._of_principals.keys() - {PUBLIC, THIS_NODE},
            key=lambda principal: (-self.date(principal, Outcome), principal),
        )
        dropped = set([one for one in newest_first if not self.was_allowed(one)][PRINCIPALS_MAX:])
        counts, newer_ones = Counter[str](), {}
        for principal in filter(self.was_allowed, newest_first):
            user = max(one.user for one in self.verdicts(principal))
            if user and counts[user] >= PASSWORDS_MAX:
                dropped.add(principal)
            else:
                newer_ones[principal] = counts[user]
                counts[user] += 1
        dropped.update(sorted(newer_ones, key=newer_ones.__getitem__)[PRINCIPALS_MAX:])
        return [one for one in self if one.principal in dropped] if dropped else []


def _put[F: Fact](table: dict[str, tuple[F, ...]], subject: str, fact: F) -> bool:
    known = table.get(subject, ())
    if any(one.slot == fact.slot and one.date >= fact.date for one in known):
        return False
    table[subject] = (*(one for one in known if one.slot != fact.slot), fact)
    return True


def _drop[F: Fact](table: dict[str, tuple[F, ...]], subject: str, is_meant: Callable[[F], bool]) -> None:
    if left := tuple(one for one in table.pop(subject, ()) if not is_meant(one)):
        table[subject] = left


def on_own_clock(facts: Iterable[Fact], ahead_ms: int) -> list[Fact]:
    """Return another node's facts, with their dates converted to this node's clock.

    `ahead_ms` is how far the other clock is ahead. If it is ahead, all dates move back. If it seems to be behind, the
    message may merely have been delayed, and a grant that moved forward could override a newer denial. So only the
    denials that are in force move forward.
    """
    theirs = Facts(facts)
    # Without rounding, each exchange would add its duration.
    ahead_ms = round(ahead_ms, -3) if abs(ahead_ms) >= CLOCKS_AGREE_MS else 0

    def moved(fact: Fact) -> Fact:
        is_in_force = not fact.is_grant and theirs.denies(fact.principal or "")
        return replace(fact, date=max(UNDATED, fact.date - (ahead_ms if is_in_force else max(ahead_ms, 0))))

    return list(map(moved, theirs) if ahead_ms else theirs)


def is_in_future(fact: Fact, now: int) -> bool:
    """Return whether a fact's date is in the future, where dates end up after a clock was set back."""
    return fact.date > now + CLOCKS_AGREE_MS


def without_future(facts: Collection[Fact], now: int) -> Collection[Fact]:
    """Return the facts about one scope with no date in the future.

    Such a grant would override each new denial, so it loses its date. Such a denial would override each new grant, so
    it moves to the present. A denial that has ended would come back that way, so it is dropped instead, with the grants
    before it.
    """
    if not any(is_in_future(one, now) for one in facts):
        return facts
    known, ended_at = Facts(facts), dict[str | None, int]()
    for one in known.all_verdicts():
        if not one.is_grant and is_in_future(one, now) and known.date(one.principal, ALLOWING) > one.date:
            ended_at[one.principal] = max(one.date, ended_at.get(one.principal, UNDATED))
    return [
        replace(one, date=UNDATED if one.is_grant else now - CLOCKS_AGREE_MS) if is_in_future(one, now) else one
        for one in known
        if one.date > ended_at.get(one.principal, -1)
    ]
