"""Records upstream's responses as facts, and gathers what this node and its peers know about a request."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, override

from cachetools import LRUCache

from app.access.records.local import LocalFacts
from app.access.records.peers import FURTHER_MAX, Peers, Question, Report
from app.access.records.principals import PrincipalNames
from app.access.records.replication import Replication
from app.access.records.store import now_ms, rejected
from app.access.repositories import scope_of
from app.access.request import AccessRequest, ContentVersion, Kept
from app.access.rules.decision import ANONYMOUS, Allowed, Identity, Knowledge, Principals, is_denied
from app.access.rules.facts import (
    ALLOWING,
    DENYING,
    IMPORTER,
    LOGIN_USER,
    MEMBERSHIP,
    PUBLIC,
    SOME_CREDENTIAL,
    THIS_NODE,
    UNDATED,
    Contains,
    Fact,
    Facts,
    Outcome,
    Verdict,
    content_id,
)
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name
from app.content.requester import Requester
from app.resolver.fingerprints import Fingerprints
from app.resolver.manifests import Origins

RENEWAL_MS = 1000
"""How much newer a repeated authorization must be to be recorded again, unless it ends a refusal or begins a pull.
Otherwise each layer of a pull would cause a write, and an exchange with the keepers."""

VOUCHED_MAX = 16_384
"""For how many digests a node remembers that the cluster's copy may be served for a host."""


class ClusterFacts(Origins):
    """The facts of this node, combined with those of other nodes."""

    def __init__(
        self, local: LocalFacts, peers: Peers, replication: Replication, kept: Kept, fingerprints: Fingerprints
    ) -> None:
        self.local = local
        self.peers = peers
        self.replication = replication
        self.of = local.store.of
        self.principals = PrincipalNames(fingerprints).of
        self._store = local.store
        self._kept = kept
        self._vouched: LRUCache[tuple[ContentKey, str], None] = LRUCache(VOUCHED_MAX)

    # While upstream responds

    async def learn_from_peer(self, question: Question, *, is_layer: bool = True) -> None:
        """Ask one peer whether a scope contains some content, and store what upstream has told that peer.

        Gossip is too slow for nodes that pull at the same time. For a repository that may be public, they meet in
        `Peers.first_check`. For a private layer they meet here, because its owner may have asked already. Each node
        checks a manifest itself, so the owner of that could save no request.
        """
        report = await self.peers.first_report(question, or_owner=is_layer and self.of(question.scope).denies(PUBLIC))
        self.add_dated(question.scope, self._noted(question, report).facts)

    async def learn_parts(self, scope: Name, keys: Sequence[ContentKey], host: str) -> list[ContentKey]:
        """Ask one peer about all blobs of an image that this node lacks. Return those that no node seems to know."""
        new = [key for key in keys if (key, host) not in self._vouched]
        of_peers = [key for key in new if self.peers.knowing(scope, content_id(key))]
        if of_peers:  # The last layer is the one that the fewest peers have, and these probably have all others too.
            await self.learn_from_peer(Question(scope, of_peers[-1], host, further=tuple(of_peers[:-1][-FURTHER_MAX:])))
        return [key for key in new if key not in of_peers]

    def add_dated(self, scope: Name, facts: Iterable[Fact]) -> None:
        """Store the facts that a peer has heard from upstream itself."""
        self._store.add(scope, [one for one in facts if one.date > UNDATED])

    async def origin(self, question: Question) -> Report:
        """Return a report that says whether the cluster has a copy of a digest, and may serve it for a host.

        Any host can claim any digest. So its word covers only the bytes that it has sent, and those that are public.
        """
        if (question.key, question.host) in self._vouched:
            return Report(has_copy=True, is_vouched=True)
        report = self.local.report(question)
        for ask in (self.peers.first_report, self.peers.reports):
            if not report.is_vouched and self.peers.may_have(question):
                report |= await ask(question)
        # A copy may have arrived while the peers were asked.
        return self._noted(question, report if report.is_vouched else report | self.local.report(question))

    async def is_known_anywhere(self, question: Question) -> bool:
        """Return whether a peer knows a digest to be in the scope, or some node may have a copy of it."""
        return (
            bool(self.peers.knowing(question.scope, content_id(question.key))) or (await self.origin(question)).has_copy
        )

    def _noted(self, question: Question, report: Report) -> Report:
        for key in (*report.further_vouched, *([question.key] if report.is_vouched else ())):
            self._vouched[key, question.host] = None
        return report

    @override
    async def vouches(self, location: ManifestInRegistry, digest: Digest) -> bool:
        return (await self.origin(Question(scope_of(location), ContentKey.of_digest(digest), location.host))).is_vouched

    @override
    def note_sent(self, location: ManifestInRegistry, digest: Digest) -> None:
        question = Question(scope_of(location), ContentKey.of_digest(digest), location.host)
        if not self.local.report(question).is_vouched:
            self.local.note_use(question, is_here=True, is_vouched=True)
        self._vouched[question.key, question.host] = None

    # During an outage

    async def consult(self, request: AccessRequest[Any], key: ContentKey) -> Knowledge:
        """Gather what this node, its peers and the keepers know about the content `key`, for any identity."""
        own, *of_parent = await asyncio.gather(*(self.report(scope, key, request) for scope in request.scopes))
        parent = Facts(fact for report in of_parent for fact in report.facts)
        return Knowledge(content=content_id(key), facts=Facts(own.facts), of_parent=parent, is_kept=own.is_kept)

    async def report(self, scope: Name, key: ContentKey, request: AccessRequest[Any]) -> Report:
        """Return the reports of this node, of peers that have the content `key`, and of the scope's keepers."""
        question = Question(scope, key, request.location.host, is_for_outage=True)
        keepers, groups = self.replication.keepers(scope), self._kept.keeper_groups(key, scope)
        theirs = await self.peers.reports(question, keepers=keepers, groups=groups)
        return self._noted(question, self.local.report(question) | theirs)

    async def client_in(
        self, request: AccessRequest[Any], key: ContentKey, identity: Identity, known: Knowledge
    ) -> Principals:
        """Return the principals of an identity, and add to `known` what other scopes say about them."""
        client = await self.principals(request, identity)
        for fact in self.local.place(request.scope, client.current, key):
            known.facts.add(fact)
        if client.login is not None and (date := await self._rejected_at(request, key, *client.login)) is not None:
            known.facts.add(Verdict(client.presented, Outcome.DENIED, date, client.user))
        return client

    async def _rejected_at(
        self, request: AccessRequest[Any], key: ContentKey, login: Name, principal: str
    ) -> int | None:
        """Return when a registry has rejected a password itself, unless it has accepted that password since."""
        if self.of(login).denies(principal) or self.peers.knowing(login, rejected(principal)):
            question = Question(login, key, request.location.host, is_for_outage=True)
            for subject in (rejected(principal), principal):
                report = await self.peers.reports_on(question, subject)
                self._store.add(login, Facts(report.facts).verdicts(principal))
        known = self.of(login)
        return known.date(principal, DENYING) if known.denies(principal) else None

    def may_be_allowed(self, scope: Name, principal: str) -> bool:
        """Return whether this node knows a principal to be allowed, or gossip says that a peer does."""
        known = self.of(scope)
        return known.allows(principal) or (not known.denies(principal) and bool(self.peers.knowing(scope, principal)))

    async def add_verdicts(
        self, request: AccessRequest[Any], key: ContentKey, client: Principals, known: Knowledge
    ) -> None:
        """Add to `known` what the peers say that know a client to be allowed. They need not have the content."""
        asked = [(request.scope, known.facts, one) for one in (client.presented, *client.former)]
        if client.parent is not None:
            asked.append((request.repository, known.of_parent, client.parent))
        for scope, facts, principal in asked:
            question = Question(scope, key, request.location.host, is_for_outage=True)
            for fact in (await self.peers.reports_on(question, principal)).facts:
                facts.add(fact)

    def record_use(self, request: AccessRequest[Any], client: Principals, known: Knowledge, allowed: Allowed) -> None:
        """Store the facts by which a client was served in an outage, because the peers that had them may leave.

        The access of the node credential is stored for the node itself and for its current password too.
        """
        if (proof := allowed.proof) is None or proof not in known.facts.about(known.content):
            return
        principals = (PUBLIC, *client.current, *client.former)
        facts: list[Fact] = [proof, *(one for principal in principals for one in known.facts.verdicts(principal))]
        if client.is_node and any(map(known.facts.is_member, principals)):
            facts += self._vouched_for(request.scope, client)
        elif client.is_node and proof.principal in principals[1:]:
            for principal in client.current:
                facts += [Verdict(principal, Outcome.ALLOWED, UNDATED), replace(proof, shown_to=principal)]
        self._store.add(request.scope, facts)

    async def authorize_copy(self, request: AccessRequest[Any], key: ContentKey, *, takes_imports: bool) -> bool:
        """Return whether nodes know that a repository contains a blob or manifest, and store that on this node too."""
        question = Question(request.scope, key, request.location.host, is_for_outage=True)

        def proofs(report: Report) -> list[Fact]:
            viewers = PUBLIC, SOME_CREDENTIAL, *([IMPORTER] if takes_imports else [])
            return [one for one in report.facts if isinstance(one, Contains) and one.shown_to in viewers]

        if not proofs(report := self.local.report(question)):
            report = await self.report(request.scope, key, request)
        if found := proofs(report):
            self.add_claims(request, [*found, *Facts(report.facts).verdicts(PUBLIC)])
        return bool(found)

    def readers_of(self, scope: Name, key: ContentKey) -> tuple[str, ...]:
        """Return the credentials that this node knows to be allowed to read some content, as principals."""
        known = self.of(scope)
        shown = (one.principal for one in known.about(content_id(key)) if one.is_grant)
        return tuple(one for one in shown if one is not None and one != PUBLIC and known.allows(one))

    def add_readers(self, scope: Name, key: ContentKey, principals: Iterable[str]) -> None:
        """Store the result of `readers_of` on another node. Any denial overrides it."""
        for one in principals:
            self._store.add(scope, [Verdict(one, Outcome.ALLOWED, UNDATED), Contains(content_id(key), one, UNDATED)])

    def add_claims(self, request: AccessRequest[Any], facts: Iterable[Fact]) -> None:
        """Store facts that did not come from a response of the request's host, but are about its content."""
        host = self.local.host_id(request.location.host)
        self._store.add(request.scope, [replace(one, host=host) if isinstance(one, Contains) else one for one in facts])

    # Recording upstream's responses

    async def record_allowed(
        self, request: AccessRequest[Any], identity: Identity, version: ContentVersion[Any], date: int
    ) -> None:
        """Record that upstream has authorized an identity to read a version."""
        if version.key is None:  # It may be a maintenance page, and nothing could be served by it.
            return
        scope, content = request.scope, content_id(version.key)
        client, known = await self.principals(request, identity, is_accepted=True), self.of(scope)
        # A login page may pass for a blob that no node has, so the response for a blob says nothing about other
        # content.
        is_about_scope = request.digest_version is None or isinstance(request.location, ManifestInRegistry)
        needed_credential = identity != ANONYMOUS and (known.denies(PUBLIC) or known.shown(content, PUBLIC) is None)
        outcome = Outcome.MEMBER if is_about_scope and needed_credential else Outcome.ALLOWED
        of_parent = self.of(request.repository) if request.parent else Facts()
        was_refused = is_denied(Knowledge(content=content, facts=known, of_parent=of_parent), client)
        host = self.local.host_id(request.location.host) if request.digest_version is not None else ""
        viewers = list(client.current)
        is_member = outcome is Outcome.MEMBER or known.is_member(client.presented)
        # A member can get any public manifest by its digest, which does not show that its tag names it for members.
        is_public_by_digest = is_about_scope and not version.is_resolved
        if request.is_in_registry and (needed_credential or (is_member and not is_public_by_digest)):
            viewers = [SOME_CREDENTIAL, *(() if is_member and not was_refused else viewers)]
        facts: list[Fact] = [Verdict(one, outcome, date, client.user) for one in client.current]
        facts += [Contains(content, one, date, version.size, host) for one in viewers]
        if request.location.requester is Requester.POD:
            facts.append(Contains(content, client.presented, date, to_pod=True))
        if outcome is Outcome.MEMBER:  # For a public image, a registry may ignore the password.
            self._record_accepted(client, date)
        is_news = identity != ANONYMOUS or was_refused or request.location.requester is Requester.POD
        is_renewed = was_refused or request.begins_pull  # A denial from just before may still be on its way here.
        if self._store.add(scope, facts if is_renewed else _without_renewals(known, facts)) and is_news:
            self.replication.note_news(scope)

    def _record_accepted(self, client: Principals, date: int) -> None:
        if client.login is not None:
            login, principal = client.login
            known, accepted = self.of(login), [Verdict(principal, Outcome.ALLOWED, date, LOGIN_USER)]
            self._store.add(login, accepted if known.denies(principal) else _without_renewals(known, accepted))

    async def record_rejected(self, request: AccessRequest[Any], login: Name, principal: str) -> None:
        """Record that a registry has rejected a password itself, which it had accepted before.

        This is sent to the nodes that know the password as accepted, and to the keepers of the registry's images.
        """
        verdicts = (Outcome.ALLOWED, UNDATED), (Outcome.DENIED, now_ms())
        self._store.add(login, [Verdict(principal, outcome, date, LOGIN_USER) for outcome, date in verdicts])
        kept = (scope for scope, image in self._kept.scopes().items() if image and image.host == request.location.host)
        await self.replication.tell_denial(login, principal, is_new=True, kept=kept)

    async def record_refusal(
        self,
        request: AccessRequest[Any],
        identity: Identity,
        outcome: Outcome,
        date: int,
        *,
        wants_password: bool = False,
    ) -> None:
        """Record that upstream has not authorized an identity. A denial is sent to the nodes that need it."""
        scope, client = request.scope, await self.principals(request, identity)
        is_denial = outcome in DENYING
        content = "" if is_denial or request.key is None else content_id(request.key)
        denied = [(scope, client.current)]
        if is_denial and client.parent not in (None, PUBLIC):
            denied.append((request.repository, (client.parent,)))
        for name, principals in denied:
            is_new = not self.of(name).denies(principals[0])
            verdicts = [Verdict(one, outcome, date, client.user, content, wants_password) for one in principals]
            self._store.add(name, verdicts)
            if is_denial:
                await self.replication.tell_denial(name, principals[0], is_new=is_new)

    def drop_undated(self, request: AccessRequest[Any], *, is_public: bool, is_absent: bool) -> None:
        """After a 404 for a digest, delete the facts that contradict it and may be forged.

        `is_public` says that the request was anonymous, and `is_absent` that the client has just got a manifest there.
        """
        viewers = (PUBLIC,) if is_public else (PUBLIC, SOME_CREDENTIAL) if is_absent else ()
        shown = (self.of(request.scope).shown(content_id(request.key), one) for one in viewers if request.key)
        self._store.remove(request.scope, [one for one in shown if one is not None and one.date == UNDATED])

    async def is_of_keepers(self, request: AccessRequest[Any], node: Identity) -> bool:
        """Return whether a keeper has vouched for this node's password as its own."""
        presented = (await self.principals(request, node)).presented
        theirs = await asyncio.gather(
            *(self.peers.exchange(one, request.scope, ()) for one in self.replication.keepers(request.scope))
        )
        return any(Facts(facts).date(presented, [Outcome.VOUCHED]) > UNDATED for facts in filter(None, theirs))

    async def record_login(self, request: AccessRequest[Any], node: Identity, date: int) -> None:
        """End a 401 or 403 of the node credential, after it has got a 404 for an image that was deleted.

        The 404 shows that the login works. The denial might otherwise last forever, because the repository may have no
        image left. Nothing changes if upstream is known to deny this credential with a 404.
        """
        client, known = await self.principals(request, node), self.of(request.scope)
        is_hidden = any(known.date(one, [Outcome.HIDDEN]) > known.date(one, ALLOWING) for one in client.current)
        if client.is_node and not is_hidden:
            ended = []
            for one in filter(known.denies, client.current):
                outcome = Outcome.MEMBER if known.date(one, MEMBERSHIP) >= UNDATED else Outcome.ALLOWED
                ended.append(Verdict(one, outcome, date, client.user))
            self._record_accepted(client, date)
            if self._store.add(request.scope, ended):
                self.replication.note_news(request.scope)

    async def note_password(self, request: AccessRequest[Any], node: Identity, *, as_keeper: bool = False) -> None:
        """Remember this node's current password for a repository.

        A keeper that has access also vouches for that password. Other nodes with the new password can then read the
        kept copy in an outage, even if upstream has not seen it yet.
        """
        scope, client = request.scope, await self.principals(request, node)
        may_vouch = self.of(scope).is_member(THIS_NODE) and (as_keeper or self.replication.is_keeper(scope))
        if may_vouch and self._store.add(scope, self._vouched_for(scope, client)):
            self.replication.note_news(scope)

    def _vouched_for(self, scope: Name, node: Principals) -> list[Fact]:
        new = (one for one in node.current if self.of(scope).date(one, [Outcome.VOUCHED]) < UNDATED)
        return [Verdict(one, Outcome.VOUCHED, now_ms(), node.user) for one in new]


def _without_renewals(known: Facts, facts: Sequence[Fact]) -> list[Fact]:
    def is_renewal(fact: Fact) -> bool:
        same = known.about(fact.content) if fact.content else known.verdicts(fact.principal or "")
        return any(replace(one, date=fact.date) == fact and 0 <= fact.date - one.date < RENEWAL_MS for one in same)

    return [fact for fact in facts if not is_renewal(fact)]
