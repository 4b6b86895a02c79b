"""The time limit for the first byte of a mirror response."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from app.cache.open_file import MemoryFile, Slice
from app.content.key import ContentKey
from app.content.source import Content, Sink, SourceKind, Stat
from app.download import fetch
from app.download.reader import Reading
from app.errors import Overloaded, SourceUnavailable, Unobtainable
from app.observability.request_log import CORRELATION_ID
from app.observability.transfers import Transfers
from app.resolver.blobs import Found
from app.routes.responses import sending
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.routes.responses.sending import FoundContent, first_slice
from tests.content.core import CHUNK, pattern, running_core
from tests.server.responding import Serve
from tests.support.virtual_time import in_virtual_time

PEER, UPSTREAM = SourceKind.PEER, SourceKind.UPSTREAM


@pytest.mark.parametrize(("seconds", "delay", "waited"), [(5, 0, 5), (5, 2, 11), (5, 20, 26), (60, 20, 60)])
@in_virtual_time
async def test_the_timeout_grows_with_delays_that_appear_meanwhile(seconds: int, delay: int, waited: int) -> None:
    clock = asyncio.get_running_loop().time
    began = clock()
    with pytest.raises(Unobtainable, match="--mirror-timeout"):
        async with MirrorTimeout(seconds, lambda: delay if clock() - began > 3 else 0).limit():
            await asyncio.sleep(1000)
    assert clock() - began == pytest.approx(waited)


@pytest.mark.parametrize(
    ("seconds", "delay", "is_active", "waited", "error"),
    [
        pytest.param(5, 0, False, 5, Unobtainable, id="healthy nodes"),
        pytest.param(5, 4, False, 17, Unobtainable, id="containerd waits long enough"),
        pytest.param(5, 6, False, 16.4, Overloaded, id="overloaded"),
        pytest.param(5, 20, True, 8, Overloaded, id="overloaded, with progress"),
        pytest.param(60, 20, False, 60, Unobtainable, id="the operator wants a long timeout"),
    ],
)
@in_virtual_time
async def test_overloaded_nodes_have_the_request_repeated_before_containerd_gives_up(
    seconds: int, delay: int, is_active: bool, waited: float, error: type[Exception]
) -> None:
    clock = asyncio.get_running_loop().time
    began = clock()
    with pytest.raises(Unobtainable) as raised:
        async with MirrorTimeout(seconds, lambda: delay, is_repeated=True).limit(clock if is_active else int):
            await asyncio.sleep(1000)
    assert (raised.type, clock() - began) == (error, pytest.approx(waited))


@in_virtual_time
async def test_overloaded_nodes_send_the_head_if_they_know_it() -> None:
    timeout = MirrorTimeout(5, lambda: 20, is_repeated=True)
    assert await first_slice(late_bytes(asyncio.Event())(), int, timeout, waited_seconds=1) is None


@in_virtual_time
async def test_without_progress_an_extended_timeout_ends_before_the_head_is_sent() -> None:
    with pytest.raises(Unobtainable, match=r"18\.0 s"):
        await first_slice(late_bytes(asyncio.Event())(), int, MirrorTimeout(5, lambda: 20))


@in_virtual_time
async def test_the_time_for_the_head_includes_that_for_finding_the_content() -> None:
    clock = asyncio.get_running_loop().time
    began = clock()
    assert await first_slice(late_bytes(asyncio.Event())(), itertools.count().__next__, MirrorTimeout(5), 15) is None
    assert clock() - began == pytest.approx(5)


def late_bytes(arrived: asyncio.Event) -> Callable[..., AsyncGenerator[Slice]]:
    async def slices(_wanted: object = None) -> AsyncGenerator[Slice]:
        await arrived.wait()
        file = MemoryFile("test")
        file.write(b"late", 0)
        yield Slice(file, 0, 4, SourceKind.PEER)

    return slices


async def response_to_containerd(
    readable: object, content: Content, *, timeout_seconds: float = 0.1, waited_seconds: float = 0.0
) -> Any:
    blob_finder: Any = SimpleNamespace(reading=lambda *_: nullcontext(readable))
    transfers = Transfers(sent=lambda *_: None)
    found = FoundContent(
        Found(content, None), {}, "a/b", "blob", blob_finder, transfers, MirrorTimeout(timeout_seconds)
    )
    scope = {CORRELATION_ID: "id", "headers": [(b"user-agent", b"containerd/2.1")]}
    return await found.respond(None, scope, waited_seconds)


async def test_the_head_is_sent_before_first_bytes_that_are_late_but_make_progress(monkeypatch) -> None:
    monkeypatch.setattr(sending, "HEADERS_SECONDS", 0.3)
    arrived = asyncio.Event()
    readable: Any = SimpleNamespace(slices=late_bytes(arrived), activity=itertools.count().__next__)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        answer = await response_to_containerd(readable, Content(ContentKey("a"), None, 4, Stat(4, None), None))
        await answer(scope, receive, send)

    async with Serve().asked(app) as (reader, _):
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        arrived.set()
        assert await reader.readexactly(4) == b"late"


async def test_only_progress_of_the_first_chunk_earns_the_head(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sending, "HEADERS_SECONDS", 0.2)
    monkeypatch.setattr(Reading, "activity", itertools.count().__next__)  # Of later chunks.
    data, peer = pattern(3 * CHUNK), SlowPeer()
    async with running_core(tmp_path, [peer]) as core, asyncio.timeout(20):
        content, entry = core.content(data)

        async def gets_head() -> bool:
            with core.reader.reading(content, entry) as reading, suppress(Unobtainable):
                await response_to_containerd(reading, content)
                return True
            return False

        assert not await gets_head()
        peer.may_begin.set()
        assert await gets_head()
        peer.may_fail.set()
        with pytest.raises(Unobtainable):
            await core.read(content, entry)
        await core.settled()
        peer.may_fail.clear()
        content, entry = core.content(data)
        assert not await gets_head(), "containerd repeats its request after a response without a body"


class SlowPeer:
    """Sends one byte of a chunk, and then fails."""

    kind, name, trusted = SourceKind.PEER, "peer", False

    def __init__(self) -> None:
        self.may_begin, self.may_fail = asyncio.Event(), asyncio.Event()

    def candidates(self, *_: object) -> list[Any]:
        return [self]

    async def fetch(self, _span: object, sink: Sink) -> None:
        await self.may_begin.wait()
        sink.write(b"x")
        await self.may_fail.wait()
        raise SourceUnavailable("connection reset")


@pytest.mark.parametrize(
    ("kinds", "gets_head"),
    [
        pytest.param([PEER], True, id="a peer was just asked"),
        pytest.param(10 * [PEER], True, id="one busy peer after another"),
        pytest.param([*10 * [PEER], UPSTREAM], True, id="upstream was just asked, after busy peers"),
        pytest.param(10 * [UPSTREAM], False, id="upstream fails again and again"),
        pytest.param([*10 * [UPSTREAM], PEER], False, id="peers are asked again after upstream has failed"),
    ],
)
async def test_busy_peers_do_not_send_containerd_to_the_registry(
    tmp_path: Path, monkeypatch, kinds: list[SourceKind], gets_head: bool
) -> None:
    sources = SourcesWithoutBytes(kinds)
    monkeypatch.setattr(fetch, "time", SimpleNamespace(monotonic=lambda: sources.now))
    async with running_core(tmp_path, [sources]) as core, asyncio.timeout(20):
        content, entry = core.content(pattern(3 * CHUNK))
        with core.reader.reading(content, entry) as reading:
            core.downloader.join(content, entry, 0)
            await sources.last_was_asked.wait()
            with nullcontext() if gets_head else pytest.raises(Unobtainable, match="first bytes"):
                await response_to_containerd(
                    reading, content, timeout_seconds=5, waited_seconds=sending.HEADERS_SECONDS
                )


class SourcesWithoutBytes:
    """Each declines after two seconds on the clock `now`. The last never answers."""

    def __init__(self, kinds: list[SourceKind]) -> None:
        self.now = 0.0
        self.last_was_asked = asyncio.Event()
        self._kinds = kinds

    def candidates(self, *_: object) -> list[Any]:
        fetches = [*(len(self._kinds) - 1) * [self._decline], self._hang]
        return [
            SimpleNamespace(kind=kind, name=kind.value, trusted=False, fetch=one)
            for kind, one in zip(self._kinds, fetches, strict=True)
        ]

    async def _decline(self, *_: object) -> None:
        self.now += 2
        raise SourceUnavailable("is busy")

    async def _hang(self, *_: object) -> None:
        self.last_was_asked.set()
        await asyncio.Event().wait()


@pytest.mark.parametrize("timeout_seconds", [0.05, 0.4])
async def test_without_progress_no_head_is_sent(monkeypatch, timeout_seconds: float) -> None:
    monkeypatch.setattr(sending, "HEADERS_SECONDS", 0.3 if timeout_seconds > 0.3 else 60.0)
    with pytest.raises(Unobtainable):
        await first_slice(late_bytes(asyncio.Event())(), int, MirrorTimeout(timeout_seconds))
