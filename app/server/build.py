"""Runs a listener on each of a node's sockets, from the node's start until its last responses have finished."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from socket import socket
from ssl import SSLContext
from typing import Self

from starlette.responses import PlainTextResponse

from app.server.certificates import Certificates
from app.server.for_clients import serve_clients
from app.server.for_peers import serve_peers
from app.server.listener import Listener
from app.server.messages import App, Message, Receive, Send
from app.server.sockets import LOCALHOST, MIRROR

START_SECONDS = 25.0
"""If peerd is still starting after this time, it responds with 503 to clients that can fall back to the registry.
Without the 503, containerd would wait for its own timeout of 30 s, and would do so again for each request of a pull."""


class Listeners:
    """Runs the listeners on `sockets`, which maps the name of each listener to its socket.

    The listeners for clients accept connections from the beginning of the `async with` block, so that `/healthz`
    responds while a large cache is loaded. Other requests wait until `serve` is called.

    `falls_back` tells from a request's headers whether the client can ask the registry instead. Such a request gets
    status 503 if peerd is still starting START_SECONDS after this object was created.

    `mirror_tls` returns the TLS context for a new connection to the mirror listener.
    """

    def __init__(
        self,
        sockets: Mapping[str, socket],
        drain_seconds: float,
        falls_back: Callable[[Sequence[tuple[bytes, bytes]]], bool],
        mirror_tls: Callable[[], SSLContext],
    ) -> None:
        self._mirror_tls = mirror_tls
        self._falls_back = falls_back
        self._overdue_at = asyncio.get_running_loop().time() + START_SECONDS
        self._sockets = sockets
        self._drain_seconds = drain_seconds
        self._stack = AsyncExitStack()
        self._opened: dict[str, Listener] = {}
        self._apps: dict[str, App] = {}
        self._has_started = asyncio.Event()

    async def __aenter__(self) -> Self:
        # Metrics first, so that this listener closes last.
        for name in ("metrics", "hub", MIRROR, LOCALHOST, "http"):
            if (bound := self._sockets.get(name)) is not None:
                app = "http" if name in {LOCALHOST, MIRROR} else name
                seconds = 0.0 if name == "metrics" else self._drain_seconds
                title = "the mirror for containerd" if name == MIRROR else f"--{app}-addr"
                tls = self._mirror_tls if name == MIRROR else None
                serving = serve_clients(title, bound, partial(self._respond, app), drain_seconds=seconds, tls=tls)
                self._opened[name] = await self._stack.enter_async_context(serving)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._has_started.set()
        await self.drain()

    def serve(self, **apps: App) -> None:
        """Pass the requests of clients to these applications, by the name of their listener."""
        self._apps = apps
        self._has_started.set()

    async def serve_peers(self, app: App, tls: Certificates | None) -> None:
        """Start the listener for other nodes, and pass their requests to `app`."""
        serving = serve_peers("--peer-addr", self._sockets["peer"], app, tls=tls, drain_seconds=self._drain_seconds)
        self._opened["peer"] = await self._stack.enter_async_context(serving)

    def close(self, *, keeps_probes: bool) -> None:
        """Stop accepting connections on all listeners together, so that their `drain_seconds` run in parallel.

        With `keeps_probes`, the listener of `--metrics-addr` continues to serve health probes until the other listeners
        have finished their responses.
        """
        for name, listener in self._opened.items():
            if not (keeps_probes and name == "metrics"):
                listener.close()

    async def drain(self) -> None:
        """Close the listeners, and wait until their responses have finished or `drain_seconds` have passed."""
        await self._stack.aclose()

    async def _respond(self, name: str, scope: Message, receive: Receive, send: Send) -> None:
        app = self._apps.get(name) or await self._during_start(name, scope)
        await app(scope, receive, send)

    async def _during_start(self, name: str, scope: Message) -> App:
        """Return the application for a request that arrives while the node starts.

        `/healthz` is answered at once, except on the hub listener. Other requests wait for the start. A client that can
        fall back to the registry gets status 503 once the start has taken START_SECONDS.
        """
        if scope["path"] == "/healthz" and name != "hub":
            return PlainTextResponse("ok\n")
        try:
            async with asyncio.timeout_at(self._overdue_at if self._falls_back(scope["headers"]) else None):
                await self._has_started.wait()
        except TimeoutError:
            return PlainTextResponse("peerd is still starting\n", 503)
        return self._apps.get(name) or PlainTextResponse("the node could not start\n", 503)
