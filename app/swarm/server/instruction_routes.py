"""The answering side of instructions, on the peer listener: operations that other nodes request. See `protocol`."""

from collections.abc import Awaitable, Callable

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from app.errors import BadRequest
from app.keeping.reports import Reports
from app.operations.documents import Load, PullInstruction, PurgeInstruction
from app.operations.items import Items
from app.operations.jobs import TooManyJobs
from app.operations.other_nodes import ItemsRequest
from app.operations.preheat import Preheats
from app.operations.purge import Purger
from app.swarm import protocol

Handler = Callable[[Request], Awaitable[Response]]


class InstructionRoutes:
    """Routes for instructions."""

    def __init__(
        self, purger: Purger, preheats: Preheats, load: Callable[[], Load], items: Items, goals: Callable[[], Reports]
    ) -> None:
        self._goals = goals
        self._items = items
        self._purger = purger
        self._preheats = preheats
        self._load = load

    @property
    def routes(self) -> list[Route]:
        """Routes for the peer listener."""
        return [
            Route(protocol.PURGE_PATH, _instruction(self._purge), methods=["POST"]),
            Route(protocol.PULL_PATH, _instruction(self._pull), methods=["POST"]),
            Route(protocol.progress_path("{id}"), self._progress),
            Route(protocol.LOAD_PATH, self._get_load),
            Route(protocol.ITEMS_PATH, _instruction(self._list_items), methods=["POST"]),
            Route(protocol.GOALS_PATH, self._list_goals, methods=["POST"]),
        ]

    async def _purge(self, request: Request) -> Response:
        result = await self._purger.purge(
            PurgeInstruction.from_json(await protocol.read_body(request.stream(), protocol.INSTRUCTION_SIZE_MAX))
        )
        return _document(result.to_json())

    async def _pull(self, request: Request) -> Response:
        instruction = PullInstruction.from_json(
            await protocol.read_body(request.stream(), protocol.INSTRUCTION_SIZE_MAX)
        )
        try:
            self._preheats.accept(instruction)
        except TooManyJobs as error:
            return PlainTextResponse(str(error), 503, {"Retry-After": "5"})
        return self._progress_of(instruction.id)

    async def _progress(self, request: Request) -> Response:
        return self._progress_of(request.path_params["id"])

    async def _get_load(self, _request: Request) -> Response:
        return _document(self._load().to_json())

    async def _list_items(self, request: Request) -> Response:
        asked = ItemsRequest.model_validate_json(await protocol.read_body(request.stream()))
        return _document((await self._items.for_other_node(asked)).model_dump_json().encode())

    async def _list_goals(self, _request: Request) -> Response:
        return _document(self._goals().model_dump_json().encode())

    def _progress_of(self, identity: str) -> Response:
        progress = self._preheats.progress(identity)
        return Response(status_code=404) if progress is None else _document(progress.to_json())


def _instruction(handler: Handler) -> Handler:
    """Wrap a handler so that invalid instructions get a 400."""

    async def guarded(request: Request) -> Response:
        try:
            return await handler(request)
        except (ValueError, BadRequest) as error:
            return PlainTextResponse(str(error), 400)

    return guarded


def _document(text: bytes) -> Response:
    return Response(text, media_type="application/json")
