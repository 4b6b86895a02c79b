"""Informs a node that another node's containerd has pulled a new image. Contains both sides of the protocol."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from app.content.reference import ImageReference
from app.errors import BadRequest, SourceUnavailable
from app.swarm import protocol
from app.swarm.client import Members, PeerClient


class _Notice(protocol.Document):
    image: str


@dataclass(frozen=True, slots=True)
class NoticeSender:
    """The sending side."""

    gossip: Members | None
    client: PeerClient
    executor: Executor

    async def send(self, name: str, image: ImageReference) -> None:
        """Tell a node of an image with a digest. Raises SourceError."""
        if self.gossip is None or (member := self.gossip.member(name)) is None:
            raise SourceUnavailable(f"{name} is no longer a member")
        notice = _Notice(image=str(image)).model_dump_json().encode()
        await asyncio.get_running_loop().run_in_executor(
            self.executor, self.client.post_instruction, member, protocol.PULLED_PATH, notice
        )


def notice_route(receive: Callable[[ImageReference], None]) -> Route:
    """The receiving side, which passes the image to `receive`."""

    async def handler(request: Request) -> Response:
        try:
            receive(ImageReference.parse(_Notice.model_validate_json(await protocol.read_body(request.stream())).image))
        except (ValueError, BadRequest) as error:
            return Response(f"invalid request: {error}", 400)
        return Response(b"{}", media_type="application/json")

    return Route(protocol.PULLED_PATH, handler, methods=["POST"])
