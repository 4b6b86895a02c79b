"""Fixtures: the generated routes with fake handlers, and the API description."""

import asyncio
import socket
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import uvicorn
from fastapi import APIRouter, FastAPI
from httpx import ASGITransport, AsyncClient
from starlette.requests import Request
from starlette.responses import JSONResponse

import app.api
import app.routes
from tests.support import yaml_texts

ROOT = Path(__file__).parents[2]
FAKED = ("mirror", "files", "hub", "operations", "page", "unsupported")


@pytest.fixture(scope="session")
def root() -> Path:
    return ROOT


@pytest.fixture(scope="session")
def document() -> dict[str, Any]:
    """The API description, parsed from YAML."""
    loaded: dict[str, Any] = yaml_texts.parse((ROOT / "openapi" / "peerd.yaml").read_text())
    return loaded


@dataclass
class Call:
    """One call of a handler, with its arguments."""

    handler: str
    request: Request
    arguments: dict[str, Any]


@dataclass
class Handlers:
    """Fakes of the modules of app.routes in `FAKED`. They record each call and respond with `answers[handler]`."""

    calls: list[Call] = field(default_factory=list)
    answers: dict[str, Any] = field(default_factory=dict)

    def module(self, tag: str, names: set[str]) -> ModuleType:
        module = ModuleType(f"app.routes.{tag}")
        for name in names:
            setattr(module, name, self._handler(f"{tag}.{name}"))
        return module

    def _handler(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def handle(request: Request, **arguments: Any) -> Any:
            self.calls.append(Call(name, request, arguments))
            return self.answers.get(name, JSONResponse({"handler": name}))

        return handle

    @property
    def last(self) -> Call:
        return self.calls[-1]


@pytest.fixture(scope="session")
def faked(document: dict[str, Any]) -> tuple[FastAPI, Handlers]:
    """An application with only the generated routes, and the fake handlers that these call."""
    handlers = Handlers()
    with pytest.MonkeyPatch.context() as patch:
        for tag in FAKED:
            module = handlers.module(tag, _handler_names(document, tag))
            patch.setitem(sys.modules, module.__name__, module)
            patch.setattr(app.routes, tag, module, raising=False)
        routers = _routers_imported_again()
    application = FastAPI(docs_url=None, redoc_url=None, openapi_url=None, redirect_slashes=False)
    for router in routers:
        application.router.routes.extend(router.routes)  # As app.main does.
    return application, handlers


@pytest.fixture
def handlers(faked: tuple[FastAPI, Handlers]) -> Handlers:
    """The fake handlers, without the calls and answers of earlier tests."""
    _, handlers = faked
    handlers.calls.clear()
    handlers.answers.clear()
    return handlers


def _handler_names(document: dict[str, Any], tag: str) -> set[str]:
    return {
        operation.get("x-handler", operation["operationId"])
        for path in document["paths"].values()
        for method, operation in path.items()
        if method != "parameters" and operation["tags"] == [tag]
    }


def _routers_imported_again() -> list[APIRouter]:
    """The generated routers, bound to the current modules of `app.routes`. Other importers do not get these."""
    unloaded = _unload("app.api.routers")
    try:
        from app.api.routers import routers

        return list(routers)
    finally:
        _unload("app.api.routers")
        sys.modules.update(unloaded)
        if "app.api.routers" in unloaded:
            app.api.routers = unloaded["app.api.routers"]


@pytest.fixture
def application(faked: tuple[FastAPI, Handlers], handlers: Handlers) -> FastAPI:
    """The application, whose handlers have been reset."""
    return faked[0]


@pytest.fixture
async def node(application: FastAPI) -> AsyncIterator[AsyncClient]:
    transport = ASGITransport(application)
    async with AsyncClient(transport=transport, base_url="http://node", headers={"Accept": "text/html"}) as client:
        yield client


def _unload(package: str) -> dict[str, ModuleType]:
    """Remove a package and its modules from `sys.modules`, so that the next import executes them again."""
    names = [name for name in sys.modules if name == package or name.startswith(f"{package}.")]
    return {name: sys.modules.pop(name) for name in names}


@dataclass
class Served:
    """The application on a real server on loopback.

    Attributes:
        paths: the requested paths, in order.
    """

    port: int
    paths: list[str]

    @property
    def origin(self) -> str:
        return f"http://127.0.0.1:{self.port}"


@pytest.fixture
def served(application: FastAPI) -> Iterator[Served]:
    """The application, served by uvicorn, for tests that need a real connection."""
    paths: list[str] = []

    async def record_paths(scope: Any, receive: Any, send: Any) -> None:
        paths.append(scope["path"])
        await application(scope, receive, send)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(record_paths, log_config=None, lifespan="off", ws="none"))
        thread = threading.Thread(target=lambda: asyncio.run(server.serve(sockets=[listener])), name="server")
        thread.start()
        try:
            yield Served(listener.getsockname()[1], paths)
        finally:
            server.should_exit = True
            thread.join(timeout=10)
            assert not thread.is_alive()
