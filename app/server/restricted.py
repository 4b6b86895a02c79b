"""Restricts the application to some of its paths, for additional listeners that serve clients on other hosts."""

from collections.abc import Callable, Iterable

from starlette.responses import PlainTextResponse

from app.server.messages import App, Message, Receive, Send

_OPERATIONS = ("/metrics/prometheus", "/healthz", "/readyz")


def operations_only(app: App) -> App:
    """`app` for `--metrics-addr`: serves only metrics and health."""
    return _restricted(app, lambda path: path in _OPERATIONS, "/metrics/prometheus, /healthz and /readyz")


def hubs_only(app: App, names: Iterable[str]) -> App:
    """`app` for `--hub-addr`: serves only the model hubs with these names."""
    paths = tuple(f"/{name}/" for name in names)
    return _restricted(app, lambda path: path.startswith(paths), " and ".join(paths))


def _restricted(app: App, is_served: Callable[[str], bool], served: str) -> App:
    async def listener(scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and not is_served(scope["path"]):
            response = PlainTextResponse(f"only {served} are served here\n", 404)
            await response(scope, receive, send)
            return
        await app(scope, receive, send)

    return listener
