"""Chooses the identity for the requests to a registry that check no client's access, and so record no verdict.

These are the downloads of manifests, the lists of referrers, and the requests with which a keeper looks for deletions.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from app.content.location import InRegistry
from app.errors import UpstreamBlocked, UpstreamDenied
from app.upstream.source import UpstreamSource


async def send_for_node[At: InRegistry, T](
    upstream: UpstreamSource, send: Callable[[At], Awaitable[T]], location: At
) -> T:
    """Call `send` with the node credential, and anonymously if that is denied. A location's own identity is kept.

    The node credential comes first because registries limit anonymous downloads more, even of public images. But such
    an image must not fail because that credential has expired.
    """
    if (
        location.authorization is not None
        or location.as_node
        or await upstream.registries.node_secret(location) is None
    ):
        return await send(location)
    try:
        return await send(replace(location, as_node=True))
    except UpstreamBlocked:
        raise
    except UpstreamDenied as denial:
        try:
            return await send(location)
        except UpstreamDenied:
            raise denial from None
