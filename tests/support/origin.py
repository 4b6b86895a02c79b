"""An upstream server whose responses are scripted by the test. It runs in a separate thread."""

import asyncio
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.support.made import digest_of
from tests.support.oci import MANIFEST, Descriptor, descriptor
from tests.upstream.conversation import Asked, Script, Upstream, Wire, part, response, upstream


class Origin:
    """A running server. Each script answers the requests for one path, with any query. Other paths are 404.

    Like a registry, it has `/v2/`. Otherwise its 404s would look like those of an ingress.
    """

    def __init__(self, tls: ssl.SSLContext | None, address: str | None, port: int, *, refuses_tls: bool) -> None:
        self._tls = tls
        self._address = address
        self._listen = partial(upstream, ssl=tls, address=address or "127.0.0.1", port=port, refuses_tls=refuses_tls)
        self._scripts: dict[str, Script] = {}
        self._started, self._ended = threading.Event(), asyncio.Event()
        self._loop: asyncio.AbstractEventLoop
        self._server: Upstream

    @property
    def netloc(self) -> str:
        return self._server.netloc

    @property
    def url(self) -> str:
        """The server's URL. With TLS and without an address of its own, it has the name `localhost`."""
        if self._tls is None:
            return f"http://{self.netloc}"
        return f"https://{self._address or 'localhost'}:{self._server.port}"

    def at(self, path: str, script: Script) -> str:
        """Answer requests for `path` with `script` from now on. Returns the URL."""
        self._scripts[path] = script
        return f"{self.url}{path}"

    def blob(self, data: bytes, script: Script | None = None) -> str:
        """Serve a blob of team/app, correctly or with `script`. Returns its path."""
        path = f"/v2/team/app/blobs/{digest_of(data)}"
        self.at(path, script or file(data))
        return path

    def manifest(self, repository: str, data: bytes, *tags: str) -> Descriptor:
        """Serve a manifest as a registry does, by its digest and by these tags."""
        described = descriptor(MANIFEST, data)
        for reference in (described["digest"], *tags):
            self.at(f"/v2/{repository}/manifests/{reference}", manifest_file(data))
        return described

    @property
    def paths(self) -> list[str]:
        """All paths with a script."""
        return list(self._scripts)

    @property
    def asked(self) -> list[Asked]:
        """All requests so far."""
        return self._server.asked

    @property
    def lines(self) -> list[str]:
        """The method and the path of all requests so far."""
        return [f"{asked.method} {_path(asked)}" for asked in self.asked]

    def asked_for(self, path: str) -> list[Asked]:
        """All requests for a path so far."""
        return [asked for asked in self._server.asked if _path(asked) == path]

    async def _answer(self, asked: Asked, wire: Wire) -> None:
        script = self._scripts.get(_path(asked))
        await (script(asked, wire) if script else wire.send(response(200 if asked.target == "/v2/" else 404)))

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        async with self._listen(self._answer) as self._server:
            self._started.set()
            await self._ended.wait()

    @classmethod
    @contextmanager
    def running(
        cls, tls: ssl.SSLContext | None = None, *, address: str | None = None, port: int = 0, refuses_tls: bool = False
    ) -> Iterator[Origin]:
        """Run an origin within this block. See `upstream` for `refuses_tls`."""
        origin = cls(tls, address, port, refuses_tls=refuses_tls)
        thread = threading.Thread(target=lambda: asyncio.run(origin._serve()), name="origin")
        thread.start()
        try:
            assert origin._started.wait(10), "the origin did not start"
            yield origin
        finally:
            origin._loop.call_soon_threadsafe(origin._ended.set)
            thread.join()


def _path(asked: Asked) -> str:
    # urlsplit would parse a path that begins with two slashes as a host.
    return asked.target.partition("?")[0]


def file(data: bytes, **headers: str) -> Script:
    """A script that serves a file correctly, with support for ranges.

    In the names of `headers`, underscores replace dashes, e.g. `Last_Modified`.
    """

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.method == "HEAD":
            await wire.send(response(length=len(data), **headers))
        else:
            await wire.send(part(data, asked, **headers))

    return script


def manifest_file(data: bytes, media_type: str = MANIFEST) -> Script:
    """A script that serves a manifest or an index with the headers of a registry."""
    return file(data, Content_Type=media_type, Docker_Content_Digest=digest_of(data))


def always(answer: bytes) -> Script:
    """A script that sends the same response to each request."""

    return lambda _asked, wire: wire.send(answer)


def then_close(answer: bytes) -> Script:
    """A script that sends a response and closes the connection.

    This ends a body without a length, and truncates others.
    """

    async def script(_asked: Asked, wire: Wire) -> None:
        await wire.send(answer)
        wire.close()

    return script
