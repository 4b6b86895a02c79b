"""Routes of the peer listener whose requests and responses are small documents."""

from collections.abc import Awaitable, Callable

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from app.errors import BadRequest
from app.swarm import protocol

Handler = Callable[[Request, bytes], Awaitable[Response | bytes | str | None]]
"""Takes a request and its body. Returns a response, or JSON, or None for a 404."""


def route(method: str, path: str, handler: Handler, size_max: int = protocol.DOCUMENT_SIZE_MAX) -> Route:
    """Create a route. A request gets a 400 if it is too large, or if `handler` raises ValueError or BadRequest."""

    async def respond(request: Request) -> Response:
        try:
            answer = await handler(request, await protocol.read_body(request.stream(), size_max))
        except (ValueError, BadRequest) as error:
            return PlainTextResponse(f"invalid request: {error}", 400)
        if answer is None:
            return Response(status_code=404)
        return answer if isinstance(answer, Response) else Response(answer, media_type="application/json")

    return Route(path, respond, methods=[method])
