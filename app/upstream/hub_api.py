"""Requests to model hubs, whose whole response counts: status, headers and a short body."""

import zlib
from collections.abc import Mapping
from dataclasses import replace

from app.errors import UpstreamDown, UpstreamUnavailable
from app.upstream.body import content_encoding
from app.upstream.control import ControlClient
from app.upstream.exchange import Answer, Hop, ask
from app.upstream.guard import Guard
from app.upstream.patience import Patience

BODY_BYTES_MAX = 32 << 20
"""Of one response; the list of a repository with 100,000 files fits."""


class HubApi:
    """Sends requests with the client's credential only, never with this node's."""

    def __init__(self, guard: Guard, client: ControlClient, patience: Patience) -> None:
        self._guard = guard
        self._client = client
        self._patience = patience

    async def ask(
        self,
        method: str,
        url: str,
        authorization: str | None,
        *,
        headers: Mapping[str, str] | None = None,
        content: bytes | None = None,
    ) -> Answer:
        """The response after redirects, whatever its status. Its body is None if it has more than BODY_BYTES_MAX.

        Raises:
            UpstreamForbidden: this node may not ask the hub, or a host that it redirects to.
            UpstreamUnavailable: the hub cannot be reached, or keeps answering 429 or 5xx.
        """

        async def send(hop: Hop) -> Answer:
            answer = await self._client.send(
                method, hop, headers=headers or {}, body_bytes_max=BODY_BYTES_MAX, content=content
            )
            if method == "HEAD" and "X-Linked-Etag" in answer.headers:
                # This describes the file. Where it redirects to, the repository is unknown.
                return replace(answer, status=200)
            return answer

        waiting = self._patience.begin()
        _, answer = await ask(Hop(self._guard.url(url), authorization), send, guard=self._guard, waiting=waiting)
        if answer.status >= 500:
            raise UpstreamDown(f"{url.partition('?')[0]} answers {answer.status}")
        return _decoded(answer)


def _decoded(answer: Answer) -> Answer:
    """Decompress gzip, which some servers send although peerd does not accept it."""
    if not answer.body or content_encoding(answer.headers) != "gzip":
        return answer
    try:
        body = zlib.decompressobj(wbits=31).decompress(answer.body, BODY_BYTES_MAX + 1)
    except zlib.error as error:
        raise UpstreamUnavailable(f"a response of the hub cannot be decoded: {error}") from error
    return replace(answer, body=body if len(body) <= BODY_BYTES_MAX else None)
