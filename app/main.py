"""Creates a node's HTTP API, and runs the node until it receives a signal or another process takes over."""

import asyncio
import gc
import logging
import signal
import sys

import anyio.lowlevel
import uvloop
from fastapi import FastAPI
from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute
from starlette.exceptions import HTTPException

from app import __version__
from app.api.routers import hub, routers
from app.assembly import check_options, running
from app.cache.layout import Layout
from app.cache.ownership import CacheRefused, is_owned
from app.concurrency.threads import share_heap
from app.errors import PeerdError
from app.kubernetes.reporting import reporting
from app.migrations import refuse_newer_format
from app.observability import logs
from app.observability.request_log import instrument
from app.routes import error_responses
from app.routes.node import NodeServices
from app.server.handover import Handover, Inherited, take_over
from app.server.limits import set_soft_limit
from app.server.restricted import LimitedBody
from app.server.sockets import ListenError, taken_address
from app.settings import Settings, misspelt_variables
from peerd_gossip import GossipError

log = logging.getLogger("peerd")


def serve(settings: Settings, environ: dict[str, str] | None = None) -> int:
    """Run one node until SIGTERM or SIGINT. Returns the exit code."""
    logs.set_up(level=settings.log_level, form=settings.log_format, node=settings.node_name, version=__version__)
    for message in misspelt_variables(environ or {}):
        log.warning(message)
    set_soft_limit()
    if "MALLOC_ARENA_MAX" not in (environ or {}):
        share_heap()
    failures: list[BaseException] = []
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_serve_until_stopped(settings, environ or {}))
    except* (ListenError, CacheRefused, GossipError, OSError) as errors:
        failures = _leaf_errors(errors)
    for failure in failures:
        sys.stderr.write(f"peerd: {failure}\n")
    return 1 if failures else 0


def _leaf_errors(errors: BaseException) -> list[BaseException]:
    if isinstance(errors, BaseExceptionGroup):
        return [leaf for error in errors.exceptions for leaf in _leaf_errors(error)]
    return [errors]


async def _serve_until_stopped(settings: Settings, environ: dict[str, str]) -> None:
    stopping = asyncio.Event()
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()

    def end() -> None:
        ended.set()
        stopping.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, end)
    # anyio, which httpcore uses, imports some of its modules at its first call. Do that before requests arrive.
    await anyio.lowlevel.checkpoint()
    handover = Handover(stopping.set)
    async with reporting(settings, environ) as reports:
        settings = await reports.with_zone(settings)
        gc.collect()
        gc.freeze()  # The event loop would stop whenever the garbage collector scans the imported modules.
        inherited = Inherited()
        if settings.take_over:
            # The other process continues to serve if this one cannot start.
            refuse_newer_format(Layout(settings.cache_dir))
            await check_options(settings, environ)
            inherited = await take_over(settings.cache_dir, obstacle=lambda: _obstacle(settings), ended=ended)
        if ended.is_set():
            return
        async with (
            running(
                settings, environ, application, inherited=inherited, handover=handover, read_labels=reports.read_labels
            ) as node,
            reports.watching(node),
        ):
            log.info("%s is ready", settings.node_name)
            await stopping.wait()
            log.info("%s is shutting down", settings.node_name)
            node.state = "draining"
            reports.leaves()
            if node.gossip is not None:
                await node.gossip.leave()
    if handover.is_done:
        # If this process exited now, its supervisor would start it again, and the new process would take over in turn.
        log.info("another process has taken over; this one waits for SIGTERM")
        await handover.until_successor_ends(ended)


def _obstacle(settings: Settings) -> str | None:
    """Return a message that says why another process prevents this node from starting; None if none does."""
    if is_owned(settings.cache_dir):
        return f"another peerd uses {settings.cache_dir}"
    address = taken_address(settings)
    if address is None:
        return None
    return f"another process listens on {address}; if it is not peerd, stop it or set another address"


def application(node: NodeServices) -> FastAPI:
    """Create the FastAPI application that serves `--http-addr`."""
    app = FastAPI(title="peerd", docs_url=None, redoc_url=None, openapi_url=None, redirect_slashes=False)
    app.state.node = node
    for router in routers:
        # `include_router` would analyse all routes again, at the first request, and block the event loop for 0.1 s.
        app.router.routes.extend(router.routes)
    for name in node.hubs:
        for route in hub.router.routes:
            # The API description has only the hub named hf. All others have the same routes under their own names.
            if isinstance(route, APIRoute) and name != "hf":
                path = route.path.replace("/hf/", f"/{name}/", 1)
                app.add_api_route(path, route.endpoint, methods=list(route.methods or ()), response_model=None)
    app.exception_handler(PeerdError)(error_responses.on_peerd_error)
    app.exception_handler(HTTPException)(error_responses.on_http_error)
    app.exception_handler(RequestValidationError)(error_responses.on_invalid)
    app.exception_handler(Exception)(error_responses.on_defect)
    app.add_middleware(LimitedBody)
    instrument(app, node.metrics, node.hubs)
    return app
