"""Declares the calls between nodes, each with its method, path, and types of request and response.

A call may change between releases: a peer that does not understand it is like one that does not respond. Give a changed
call a path or a required field that the last release rejects, if that release could misread it
(docs/development/design.md, Formats).
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from inspect import isawaitable
from typing import Literal
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from app.content.json_text import json_fields, validated
from app.errors import TooManyJobs
from app.peer_rpc import documents, held_blobs, reports
from app.peer_rpc.documents import Document
from app.swarm import protocol
from app.swarm.client import PeerClient
from app.swarm.client.peer_client import INSTRUCTION_SECONDS
from app.swarm.policy import chunk_hash
from app.swarm.routes import route
from peerd_gossip import Member

LARGE_SIZE_MAX = 1 << 20

LIST_SECONDS = 20.0
"""How long a node may take to send a list. It builds the list on request, perhaps with a small share of a core."""


@dataclass(frozen=True, slots=True)
class Call[Asked: Document, Answered: Document]:
    """One kind of call, which a node can both send and serve.

    For a GET, `path` is a template into which the request's fields are inserted, such as `/orders/bring/{id}`.
    `is_instruction` marks a call, such as a purge, that gets a higher size limit and a longer timeout. `seconds` is the
    timeout of a POST that needs longer than usual.
    """

    method: Literal["GET", "POST"]
    path: str
    request: type[Asked]
    response: type[Answered]
    is_instruction: bool = False
    size_max: int = protocol.DOCUMENT_SIZE_MAX
    seconds: float = 0.0

    async def send(self, client: PeerClient, member: Member, request: Asked, seconds: float = 0.0) -> Answered:
        """Send `request` to `member`, and return its response. Raises SourceError if the call fails.

        `seconds` is the timeout of a POST, and 0 selects the call's own timeout. It is ignored for a GET and for a call
        with `is_instruction`.
        """
        if self.method == "GET":
            fields = {name: quote(value, safe=":@") for name, value in json_fields(request).items()}
            return await client.call(member, self.path.format_map(fields), self.response.from_json)
        seconds = INSTRUCTION_SECONDS if self.is_instruction else seconds or self.seconds
        return await client.call(member, self.path, self.response.from_json, request.to_json(), seconds)

    def served_by(self, handler: Callable[[Asked], Awaitable[Answered | None] | Answered | None]) -> Route:
        """Return the route that serves this call with `handler` on the peer listener.

        If `handler` returns None, the response is `{}` if the call's response type is the empty `Document`, and
        otherwise a 404.
        """

        async def respond(request: Request, body: bytes) -> Response | bytes | None:
            fields = {**request.query_params, **request.path_params}
            asked = validated(self.request, fields) if self.method == "GET" else self.request.from_json(body)
            try:
                response = await result if isawaitable(result := handler(asked)) else result
            except TooManyJobs as error:
                return PlainTextResponse(str(error), 503, {"Retry-After": "5"})
            if response is None:
                return b"{}" if self.response is Document else None
            return response.to_json()

        size_max = LARGE_SIZE_MAX if self.is_instruction else self.size_max
        return route(self.method, self.path.partition("?")[0], respond, size_max)


PURGE = Call("POST", "/orders/purge", documents.PurgeInstruction, documents.PurgeResult, is_instruction=True)
PULL = Call("POST", "/orders/bring", documents.PullInstruction, documents.PullProgress, is_instruction=True)
PROGRESS = Call("GET", "/orders/bring/{id}", documents.JobId, documents.PullProgress)
LOAD = Call("GET", "/load", Document, documents.Load)
HEALTH = Call("POST", "/health", Document, reports.NodeReport)
ITEMS = Call("POST", "/items", reports.ItemQuery, documents.NodeItems, seconds=LIST_SECONDS)
PULLS = Call("POST", "/pulls", documents.PullsRequest, documents.NodePulls, seconds=LIST_SECONDS)
IMAGE_BLOBS = Call("POST", "/image-blobs", documents.ImageDigest, documents.BlobIds, seconds=LIST_SECONDS)
DOWNLOADS = Call("POST", "/downloads", documents.BlobIds, documents.BlobDownloads, seconds=LIST_SECONDS)
HELD = Call("POST", "/held", held_blobs.WantedBlobs, held_blobs.HeldBlobs)
GOALS = Call("POST", "/goals", documents.GoalQuestion, documents.GoalReports, seconds=LIST_SECONDS)
FACTS = Call("POST", "/facts", documents.FactsMessage, documents.FactsMessage, size_max=LARGE_SIZE_MAX)
TAG = Call("POST", "/tag", documents.TagAnswer, documents.TagAnswer)
PAGE = Call("POST", "/page", documents.KeptScope, documents.PageFound)
PULLING = Call("POST", "/pulling", documents.PulledImage, Document)
PULLED = Call("POST", "/pulled", documents.PulledImage, Document)
REPLACED = Call("POST", "/replaced", documents.ReplacedFile, Document)
FIRST = Call("POST", "/first", documents.Turn, documents.Turn)
SCHEDULE = Call("POST", "/schedule", documents.WantedTime, documents.BookedTime)

SCHEDULE_KEY = chunk_hash("cluster-upstream-limit", 0)
"""The key from which rendezvous hashing picks the one node that schedules `--cluster-upstream-limit`. The other nodes
send their SCHEDULE calls to that node."""

# These calls are no `Call`, because their responses have other formats: see `turns`.
MANIFEST_PATH, CHECK_PATH, FILE_PATH = "/first/manifest", "/first/check", "/first/file"
