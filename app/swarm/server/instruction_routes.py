"""The answering side of instructions, on the peer listener: operations that other nodes request. See `protocol`."""

from collections.abc import Awaitable, Callable

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from app.keeping.reports import Question, Reports
from app.operations.documents import Load, PullInstruction, PurgeInstruction
from app.operations.items import Items
from app.operations.jobs import TooManyJobs
from app.operations.other_nodes import ItemsRequest
from app.operations.preheat import Preheats
from app.operations.purge import Purger
from app.swarm import protocol
from app.swarm.routes import route


def instruction_routes(
    purger: Purger,
    preheats: Preheats,
    load: Callable[[], Load],
    items: Items,
    goals: Callable[[Question], Awaitable[Reports]],
) -> list[Route]:
    """Routes for the peer listener."""

    def progress_of(identity: str) -> bytes | None:
        progress = preheats.progress(identity)
        return None if progress is None else progress.to_json()

    async def purge(_request: Request, body: bytes) -> bytes:
        return (await purger.purge(PurgeInstruction.from_json(body))).to_json()

    async def pull(_request: Request, body: bytes) -> Response | bytes | None:
        instruction = PullInstruction.from_json(body)
        try:
            preheats.accept(instruction)
        except TooManyJobs as error:
            return PlainTextResponse(str(error), 503, {"Retry-After": "5"})
        return progress_of(instruction.id)

    async def get_progress(request: Request, _body: bytes) -> bytes | None:
        return progress_of(request.path_params["id"])

    async def get_load(_request: Request, _body: bytes) -> bytes:
        return load().to_json()

    async def list_items(_request: Request, body: bytes) -> str:
        return (await items.for_other_node(ItemsRequest.model_validate_json(body))).model_dump_json()

    async def list_goals(_request: Request, body: bytes) -> str:
        return (await goals(Question.model_validate_json(body))).model_dump_json()

    return [
        route("POST", protocol.PURGE_PATH, purge, protocol.INSTRUCTION_SIZE_MAX),
        route("POST", protocol.PULL_PATH, pull, protocol.INSTRUCTION_SIZE_MAX),
        route("GET", protocol.progress_path("{id}"), get_progress),
        route("GET", protocol.LOAD_PATH, get_load),
        route("POST", protocol.ITEMS_PATH, list_items),
        route("POST", protocol.GOALS_PATH, list_goals),
    ]
