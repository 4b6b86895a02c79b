"""Sends and serves the calls about access (`app.access.records.peers`).

Facts travel in one message, `FactsMessage`. Nodes advertise in gossip which principals they know to be allowed in a
scope, and which digests they know to be in it. So a node asks only a few peers, however large the cluster is.
"""

import asyncio
import operator
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, replace
from functools import partial, reduce
from typing import override

from starlette.routing import Route

from app.access.records.cluster import ClusterFacts
from app.access.records.peers import Peers as AccessPeers
from app.access.records.peers import Question, Report
from app.access.records.store import keys_of, now_ms
from app.access.rules.facts import PUBLIC, Fact, content_id
from app.cache import advertised
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name
from app.peer_rpc.calls import FACTS, PAGE
from app.peer_rpc.documents import FactsMessage, KeptScope, PageFound
from app.peer_rpc.nodes import OtherNodes
from app.peer_rpc.turns import Turns
from app.swarm.client import ASKED_MAX, PeerClient, Peers, asking
from app.swarm.client.peer_client import CALL_SECONDS, DOCUMENT_SECONDS
from app.swarm.policy import LiveMembers, chunk_hash
from app.swarm.policy.deadline import RESPONSE_SECONDS, RESPONSE_SECONDS_MIN
from peerd_gossip import Member

FURTHER_ROUNDS = 3
"""How often a node asks a few more peers, while none can say that its copy of a digest may be served for the host. A
peer cannot say that if it has the layer from an import, or from another registry."""

_UNKNOWN_COPY = Report(has_copy=True)
"""Stands in for the report of a peer that advertises a digest, but does not say where its bytes came from."""


@dataclass(frozen=True, slots=True)
class FactsClient(AccessPeers):
    """Asks peers about access."""

    peers: Peers
    live_members: Callable[[], LiveMembers]
    client: PeerClient
    others: OtherNodes
    turns: Turns

    @override
    async def first_report(self, question: Question, *, or_owner: bool = False) -> Report:
        """One deadline applies to all peers together.

        A peer that misses the deadline is recorded as silent, so that the later steps of the pull avoid it.
        """
        if self.client.delays.is_overloaded():
            return Report()  # No report would arrive in time, and each request may cost both nodes a handshake.
        clock = asyncio.get_running_loop().time
        deadline = clock() + RESPONSE_SECONDS

        async def ask(member: Member) -> Report | None:
            seconds = max(min(deadline - clock(), self.peers.ranking.response_seconds(member)), RESPONSE_SECONDS_MIN)
            began = clock()
            report = await asking.one(member, partial(self._report, question, seconds))
            if report is None and clock() > began + seconds - RESPONSE_SECONDS_MIN / 2:
                self.peers.ranking.silent(member)
            return report

        members = self._best(question) or (self._owner(question) if or_owner else [])
        # Timeouts grow when many nodes overload the first peers. These have not failed, but this node stops waiting.
        with suppress(TimeoutError):
            async with asyncio.timeout(RESPONSE_SECONDS + RESPONSE_SECONDS_MIN):
                return await asking.first(members, ask, self.client.delays.next_seconds) or Report()
        return Report()

    @override
    async def reports(
        self, question: Question, *, keepers: Collection[str] = (), groups: Sequence[Collection[str]] = ()
    ) -> Report:
        """The nodes that coordinate the content's download are asked too."""
        live_members = self.live_members()
        members = {
            *self.peers.with_keepers(self._best(question), _texts(question), _topic(question), groups),
            *live_members.owners(chunk_hash(question.key.text, 0)),
            *filter(None, map(self.peers.gossip.member, keepers)),
        } - {live_members.me}
        # While upstream responds, a pull must not wait for the same silent peer twice.
        skipped = () if question.is_for_outage else self.peers.ranking.failing()
        found = await self._each((one for one in members if one.name not in skipped), question)
        for _ in range(FURTHER_ROUNDS):
            if any(one.is_vouched for one in found.values()) or not (further := self._further(question, members)):
                break
            members.update(further)
            found |= await self._each(further, question)
        silent = set(self.peers.advertising(_texts_of_copies(question))) - found.keys()
        is_unknown = not silent.isdisjoint(members) or len(silent) > ASKED_MAX or bool(silent and not found)
        may_be_foreign = is_unknown and not silent <= self._having_in_scope(question)
        return reduce(operator.or_, found.values(), _UNKNOWN_COPY if may_be_foreign else Report())

    @override
    async def reports_on(self, question: Question, principal: str) -> Report:
        """Of the peers that know the content too, only some may know that it is public, so more of them are asked."""
        members = self._knowing(question.scope, principal)
        asked = (self.peers.best(members, _topic(question)) or members)[:ASKED_MAX]
        if principal == PUBLIC:
            further = set(self._knowing(question.scope, content_id(question.key))).difference(asked)
            asked += [one for one in members if one in further][: FURTHER_ROUNDS * ASKED_MAX]
        return reduce(operator.or_, (await self._each(asked, question)).values(), Report())

    @override
    def may_have(self, question: Question) -> bool:
        return bool(self.peers.advertising(_texts_of_copies(question)))

    @override
    def knowing(self, scope: Name, principal: str) -> Sequence[str]:
        return [member.name for member in self._knowing(scope, principal)]

    @override
    def first_check(
        self, part: BlobInRegistry | ManifestInRegistry
    ) -> AbstractAsyncContextManager[Sequence[Fact] | None]:
        return self.turns.check(part)

    @override
    def activity(self, layer: BlobInRegistry) -> object:
        return self.turns.activity(layer)

    @override
    async def exchange(self, name: str, scope: Name, own: Sequence[Fact]) -> Sequence[Fact] | None:
        message = FactsMessage(scope.identity, now_ms(), tuple(own))
        response = await self.others.ask_now(name, FACTS, message, DOCUMENT_SECONDS)
        return None if response is None else response.facts_at(now_ms())

    @override
    async def gets_page(self, name: str, scope: Name) -> bool | None:
        response = await self.others.ask_now(name, PAGE, KeptScope(scope.identity), CALL_SECONDS)
        return None if response is None else response.is_page

    def _knowing(self, scope: Name, subject: str) -> list[Member]:
        first, second = (self.peers.advertising([one]) for one in keys_of(scope, subject))
        return [one for one in first if one in set(second)]

    def _having_in_scope(self, question: Question) -> set[Member]:
        """Return the peers that advertise a verified copy of a digest, and know that it is in the scope.

        Their copy is probably from the question's host, unless they also have a separate one for it. So their silence
        is no reason for a separate download. That is safe, because they check the host when they are asked for a chunk
        (`Content.is_unproven`).
        """
        apart = ContentKey.apart(Digest.parse(question.key.text), question.host)
        having, having_apart = (set(self.peers.advertising(_advertised([key]))) for key in (question.key, apart))
        return (having - having_apart).intersection(self._knowing(question.scope, content_id(question.key)))

    def _best(self, question: Question) -> list[Member]:
        """Return the few peers that are most likely to know about the content in this scope.

        Many nodes may have a layer in other images, and perhaps only one node has imported the requested image.
        """
        having = self.peers.advertising(_texts(question))
        knowing = self._knowing(question.scope, content_id(question.key))
        names = (Name.of_imports(question.scope), question.scope)
        others = (set(self.peers.advertising([advertised.name(name.identity)])) for name in names)
        groups = [[one for one in having if one in some] for some in (set(knowing), *others)]
        best = [self.peers.best(group, _topic(question)) for group in (*groups, knowing, having)]
        # One of each group first, so that no group takes all places.
        return list(
            dict.fromkeys([*(one for some in best for one in some[:1]), *(one for some in best for one in some)])
        )[:ASKED_MAX]

    def _owner(self, question: Question) -> list[Member]:
        """Return the peer that coordinates this node's download of the content, unless this node does so itself."""
        owner = self.live_members().next_owner(chunk_hash(question.key.text, 0), without=self.peers.ranking.failing())
        return [] if owner is None else [owner]

    def _further(self, question: Question, asked: Collection[Member]) -> list[Member]:
        """Return a few other peers that have a digest, and know that it is in the scope.

        In an outage, the others that have it follow. They may have it from another repository of the host.
        """
        knowing = set(self._knowing(question.scope, content_id(question.key)))
        advertising = self.peers.advertising(_advertised([question.key])) if question.key.names_digest else ()
        having = [one for one in advertising if one not in asked]
        preferred = [one for one in having if one in knowing]
        return self.peers.best(preferred or (having if question.is_for_outage else []), _topic(question))[:ASKED_MAX]

    async def _each(self, members: Iterable[Member], question: Question) -> dict[Member, Report]:
        async def ask(member: Member) -> tuple[Member, Report]:
            return member, await self._report(question, DOCUMENT_SECONDS, member)

        return dict(await asking.each(members, ask))

    async def _report(self, question: Question, seconds: float, member: Member) -> Report:
        message = FactsMessage(
            question.scope.identity,
            now_ms(),
            key=question.key.text,
            host=question.host,
            is_for_outage=question.is_for_outage,
            further=tuple(Digest.parse(one.text) for one in question.further),
        )
        response = await FACTS.send(self.client, member, message, seconds)
        facts, vouched = tuple(response.facts_at(now_ms())), tuple(map(ContentKey.of_digest, response.further))
        return Report(facts, response.is_kept, response.has_copy, response.is_vouched, vouched)


def _topic(question: Question) -> str:
    return f"{FACTS.path}/{question.key}"


def _texts_of_copies(question: Question) -> list[str]:
    """Return the gossip keys of the peers whose bytes of a digest need not have come from the question's host."""
    if not question.key.names_digest:
        return []
    return _advertised([question.key, ContentKey.apart(Digest.parse(question.key.text), question.host)])


def _texts(question: Question) -> list[str]:
    """Return the gossip keys of all peers that have some of the content."""
    if not question.key.names_digest:
        return _advertised([question.key])
    digest, host = Digest.parse(question.key.text), question.host
    unverified = _advertised([ContentKey.of_unverified(digest, host), ContentKey.of_private(digest, host)])
    return [*_texts_of_copies(question), *unverified]


def _advertised(keys: Iterable[ContentKey]) -> list[str]:
    return [text for key in keys for text in (advertised.whole(key), advertised.partial(key, 0))]


def access_routes(facts: ClusterFacts) -> list[Route]:
    """Return the routes at which this node responds to the calls of `FactsClient`."""

    def respond(asked: FactsMessage) -> FactsMessage:
        scope = Name(asked.scope)
        if asked.key is None:
            own = facts.replication.serve_exchange(scope, asked.facts_at(now_ms()))
            return FactsMessage(asked.scope, now_ms(), tuple(own))
        question = Question(scope, ContentKey(asked.key), asked.host, asked.is_for_outage)
        report = facts.local.report(question, is_for_peer=True)
        further = {
            one: facts.local.report(replace(question, key=ContentKey.of_digest(one)), is_for_peer=True)
            for one in asked.further
        }
        return FactsMessage(
            asked.scope,
            now_ms(),
            tuple(dict.fromkeys(fact for one in (report, *further.values()) for fact in one.facts)),
            is_kept=report.is_kept,
            has_copy=report.has_copy,
            is_vouched=report.is_vouched,
            further=tuple(digest for digest, one in further.items() if one.is_vouched),
        )

    async def check(asked: KeptScope) -> PageFound:
        return PageFound(await facts.replication.gets_page(Name(asked.scope)))

    return [FACTS.served_by(respond), PAGE.served_by(check)]
