"""Tells other nodes that upstream has replaced a file.

Otherwise they would use the old version for up to `--tag-ttl`, although no source could provide its missing bytes.
"""

import asyncio

from starlette.routing import Route

from app.cache import advertised
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.content.names import Name
from app.download.replaced_files import ReplacedFiles
from app.peer_rpc.calls import REPLACED
from app.peer_rpc.documents import ReplacedFile
from app.peer_rpc.nodes import OtherNodes
from app.swarm.client import Members
from peerd_gossip import key_hash

WAIT_SECONDS = 1.0
"""The longest wait for peers to learn that a file was replaced, before a download of the old version is aborted.

The limit prevents an unreachable peer from holding up the downloading client.
"""


async def tell_replaced(
    gossip: Members,
    others: OtherNodes,
    tasks: Tasks,
    name: Name,
    key: ContentKey,
) -> None:
    """Tell other nodes that upstream has replaced the version `key` of the file whose URL is `name`.

    The message goes to the nodes that advertise a version of this URL.
    """
    names = [one.name for one in gossip.holders(key_hash(advertised.name(name.identity)))]
    # A node that misses this message finds out by itself, at the cost of one aborted response.
    telling = others.ask_all(names, REPLACED, ReplacedFile(name.identity, key.text))
    task = tasks.create_task(telling, name=f"announce that {key} was replaced")
    await asyncio.wait([task], timeout=WAIT_SECONDS)


def replaced_route(replaced: ReplacedFiles) -> Route:
    """Return the route at which this node learns from its peers that a file was replaced."""

    async def receive(notice: ReplacedFile) -> None:
        await replaced.add(Name(notice.name), ContentKey(notice.key))

    return REPLACED.served_by(receive)
