"""Sends and serves the calls that give each tag one answer in the cluster (`app.resolver.tag_answers`)."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import override

from starlette.routing import Route

from app.cache import advertised
from app.content.names import Name, Resolution
from app.peer_rpc.calls import TAG
from app.peer_rpc.documents import TagAnswer
from app.peer_rpc.nodes import OtherNodes
from app.resolver.tag_answers import TagAnswers, TagPeers, keys_of
from app.swarm import protocol
from app.swarm.client import Peers, asking
from peerd_gossip import Member

NOTIFIED_MAX = 8
"""How many peers a node tells about a changed answer. Each of them tells as many again, so hardly any is missed."""

ASKED_AT_ONCE = 16


@dataclass(frozen=True, slots=True)
class TagClient(TagPeers):
    """Asks and informs the peers that know a tag."""

    peers: Peers
    others: OtherNodes
    rng: random.Random

    @override
    async def answers(self, tag: Name, own: Resolution | None) -> Sequence[Resolution]:
        first = own or await self.peers.resolve(tag)
        if first is not None and not self._differing(tag, first):
            return [first]
        ask = partial(self.peers.document, path=protocol.name_path(tag), read=Resolution.from_json)
        return await asking.each(self._knowing(tag), ask, at_once=ASKED_AT_ONCE)

    @override
    async def tell(self, tag: Name, own: Resolution) -> Sequence[Resolution]:
        names = sorted(one.name for one in self._differing(tag, own))
        notified = self.rng.sample(names, min(len(names), NOTIFIED_MAX))
        responses, _ = await self.others.ask_all(notified, TAG, TagAnswer(tag.identity, own))
        return [one.answer for one in responses.values() if one.answer is not None]

    def _knowing(self, tag: Name) -> list[Member]:
        return self.peers.advertising([advertised.name(tag.identity)])

    def _differing(self, tag: Name, answer: Resolution) -> set[Member]:
        first, second = (set(self.peers.advertising([key])) for key in keys_of(tag, answer))
        return set(self._knowing(tag)) - (first & second)


def tag_route(answers: TagAnswers) -> Route:
    """Return the route at which this node learns a tag's answer from its peers."""

    async def receive(sent: TagAnswer) -> TagAnswer:
        return TagAnswer(sent.name, sent.answer and await answers.serve(Name(sent.name), sent.answer))

    return TAG.served_by(receive)
