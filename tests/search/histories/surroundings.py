"""Replaces what is around a node: sockets, gossip, containerd's API and the disk's free space.

All else is the product's own code, from the routes for clients to the protocol between nodes and the cache's files.
"""

import asyncio
import errno
import logging
import os
import pkgutil
import sys
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, aclosing, asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, lru_cache, partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch
from urllib.parse import unquote

from app import assembly
from app.cache.document_table import NameTable
from app.cache.layout import write_whole
from app.content.manifest_document import Platform
from app.errors import SourceUnavailable, UpstreamDown
from app.http1 import Headers
from app.resolver.manifests import Manifests
from app.server.messages import SLICE, BodyBrokenOff
from app.swarm.policy.delays import Delays
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.retry import RetryPolicy
from app.upstream.source import UpstreamSource
from app.upstream.transport.async_client import ControlClient, StreamedUpstreamResponse
from peerd_gossip import Member, MemberState, key_hash
from tests.search.histories import provider
from tests.search.histories.loop import PROCESS, blocking
from tests.search.histories.machine import Machine, Process
from tests.search.histories.upstream import DROPS, HANGS, PAGE_BYTES, REFUSES, TOKEN_HEADER, Purpose, Reply, Upstream
from tests.search.histories.versions import HUB_URL

PEER_SECONDS, REGISTRY_SECONDS = 0.002, 0.03
GOSSIP_SECONDS, DETECTION_SECONDS = 0.7, 4.0

RESPONSE_SECONDS, HUB_ANSWER_SECONDS = 30.0, 3600.0
LATE_MS = 1000
SMALL_PRINCIPALS_MAX = 8
SMALL_ASKED_MAX = 1


async def serve(
    process: Process | None,
    listener: str,
    method: str,
    target: str,
    headers: Mapping[str, str],
    body: bytes = b"",
    into: Any = None,
) -> Reply:
    """A node's response, which is written `into` a new Reply by default. Raises ConnectionError if it is incomplete."""
    if process is None or (app := process.listeners.get(listener)) is None:
        raise ConnectionRefusedError
    path, _, query = target.partition("?")
    scope = {"type": "http", "scheme": "http", "http_version": "1.1", "root_path": "", "method": method}
    scope |= {"path": unquote(path), "raw_path": path.encode(), "query_string": query.encode()}
    scope["client"] = "127.0.0.1", 1
    scope |= {"headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()]}
    reply, messages = into or Reply(0), [{"type": "http.request", "body": body}]

    async def receive() -> Any:
        return messages.pop() if messages else await asyncio.Future()

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            await reply.begin(message["status"], Headers(message["headers"]))
        elif message["type"] == SLICE:
            try:
                await reply.add(message["slice"].read())
            except OSError as error:
                raise BodyBrokenOff(str(error)) from error
            message["sent"](message["slice"].count)
        else:
            await reply.add(message.get("body", b""))

    responding = process.start(app(scope, receive, send))
    responding.add_done_callback(_ignore_break)
    await asyncio.wait([responding])
    if responding.cancelled() or isinstance(responding.exception(), BodyBrokenOff):
        raise ConnectionResetError
    responding.result()
    return reply


def _ignore_break(responding: asyncio.Task[None]) -> None:
    """A response may break off after its client has left. A real listener logs that as no defect."""
    if not responding.cancelled() and (error := responding.exception()) and not isinstance(error, BodyBrokenOff):
        logging.getLogger(__name__).error("a response has failed", exc_info=error)


class _Response:
    """As `app.http1.Response`."""

    def __init__(self, reply: Reply) -> None:
        self.status, self.headers, self._body = reply.status, reply.headers, reply.body

    length = property(lambda self: len(self._body))
    is_over = property(lambda self: not self._body)

    def pending_bytes(self) -> int:
        return 0

    def read(self, size_max: int | None) -> bytes:
        piece = self._body[:size_max]
        self._body = self._body[len(piece) :]
        return piece

    def copy_to(self, write: Callable[[memoryview], None], size_max: int | None = None, **_: float) -> None:
        if piece := self.read(size_max):
            write(memoryview(piece))


# Between nodes


def _is_reachable(process: Process, machine: Machine) -> bool:
    return not (process.is_killed or process.machine.is_cut_off or machine.is_cut_off)


async def _time_out(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise TimeoutError("timed out")


def _connect(member: Member, _tls: None, _delays: Delays, seconds: float) -> Any:
    machine = PROCESS.get().machine.world.machines[member.name]

    async def connect() -> None:
        if not _is_reachable(PROCESS.get(), machine):
            await _time_out(seconds)
        if machine.process is None:
            raise ConnectionRefusedError

    blocking(connect)
    return SimpleNamespace(machine=machine, is_reusable=False, close=bool, interrupt=bool)


def _ask(connection: Any, *request: Any, silence_seconds: float, until: float) -> _Response:
    async def exchange() -> Reply:
        method, target, headers, body = request
        async with asyncio.timeout(silence_seconds):
            await asyncio.sleep(PEER_SECONDS)
            reply = await serve(connection.machine.process, "--peer-addr", method, target, headers, body or b"")
            await asyncio.sleep(PEER_SECONDS if _is_reachable(PROCESS.get(), connection.machine) else silence_seconds)
            return reply

    return _Response(blocking(exchange))


@contextmanager
def noted_late_denials() -> Iterator[None]:
    """All machines have the same clock, so a message that seems to be old was under way when they were suspended."""
    kind = pkgutil.resolve_name("app.peer_rpc.documents.FactsMessage")
    facts_at = kind.facts_at

    def receive(message: Any, now_ms: int) -> Any:
        if now_ms - message.sent_at >= LATE_MS and not all(one.is_grant for one in message.facts):
            PROCESS.get().machine.world.ready.note_late_denial()
        return facts_at(message, now_ms)

    with patch.object(kind, "facts_at", receive):
        yield


class Gossip:
    """Keys reach the other nodes with a delay, and it takes longer until they notice that a node has gone."""

    informed_at = 0.0

    def __init__(self, process: Process) -> None:
        self.me = Member(process.machine.name, int(time.time() * 1000), "127.0.0.1:5001", "127.0.0.1:5002")
        self.process = process
        self.keys: frozenset[int] = frozenset()
        self.known: dict[str, tuple[Member, frozenset[int], float]] = {}
        self._on_change: Callable[[Iterable[int] | None], None] = lambda _keys: None

    def follow_holders(self, on_change: Callable[[Iterable[int] | None], None]) -> None:
        self._on_change = on_change

    def learn(self, known: dict[str, tuple[Member, frozenset[int], float]]) -> None:
        """Replace what it knows of the other nodes, and report the changes."""
        before, self.known = self.known, known
        if before.keys() != known.keys():
            self._on_change(None)
        for name in before.keys() & known.keys():
            if before[name][1] is not known[name][1]:
                self._on_change(before[name][1] ^ known[name][1])

    def advertise(self, keys: Iterable[int]) -> None:
        self.keys = self.keys.union(keys)

    def withdraw(self, keys: Iterable[int]) -> None:
        self.keys = self.keys.difference(keys)

    def holders(self, key: int) -> list[Member]:
        return [member for member, keys, _ in self.known.values() if key in keys]

    def members(self) -> list[tuple[Member, MemberState]]:
        return [(member, MemberState.ALIVE) for member in (self.me, *(one[0] for one in self.known.values()))]

    def member(self, name: str) -> Member | None:
        return next((member for member, _ in self.members() if member.name == name), None)

    def expect_member(self, name: str) -> None:
        """`spread` finds every member anyway."""

    def statistics(self) -> Any:
        return SimpleNamespace(members=Counter(state for _, state in self.members()), missing=0)


async def spread(running: list[Gossip]) -> None:
    """Gossip between these nodes, forever."""
    while True:
        sent = [(one, one.keys) for one in running]
        await asyncio.sleep(GOSSIP_SECONDS / 2)
        now = time.monotonic()
        for receiver in running:
            known = receiver.known.copy()
            for sender, keys in sent:
                is_other = sender.me.name != receiver.me.name and sender in running
                if is_other and _is_reachable(sender.process, receiver.process.machine):
                    known[sender.me.name] = sender.me, keys, now
            receiver.learn({name: one for name, one in known.items() if now - one[2] < DETECTION_SECONDS})


@asynccontextmanager
async def _joined(*_: object) -> AsyncIterator[Gossip]:
    process = PROCESS.get()
    running = process.machine.world.gossips
    running.append(gossip := Gossip(process))
    try:
        yield gossip
    finally:
        running.remove(gossip)
        for other in running:
            if _is_reachable(process, other.process.machine):
                other.learn({name: one for name, one in other.known.items() if name != gossip.me.name})


@asynccontextmanager
async def _serving(option: str, _socket: object, app: Any, **_: object) -> AsyncIterator[Any]:
    listeners = PROCESS.get().listeners
    listeners[option] = app
    yield SimpleNamespace(close=lambda: listeners.pop(option))


# To upstreams


async def _hang(upstream: Upstream, seconds: float) -> None:
    """Until the outage ends, or the request times out."""
    until = time.monotonic() + seconds
    while upstream.outage == HANGS:
        if time.monotonic() >= until:
            raise UpstreamDown("upstream sends no response")
        await asyncio.sleep(0.5)


_PURPOSE = ContextVar("purpose", default=Purpose.DOWNLOAD)


def _as_check(function: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Mark the downloads of a function as access checks too, which their requests do not show."""

    async def marked(*arguments: Any, **options: Any) -> Any:
        with _PURPOSE.set(Purpose.CHECK):
            return await function(*arguments, **options)

    return marked


class RegistryClient(ControlClient):
    """Stands in for `ByteConnections` too."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    async def send(
        self, method: str, hop: Hop, *, headers: Mapping[str, str], on_connected=None, **_: Any
    ) -> UpstreamResponse:
        process = PROCESS.get()
        upstream, node = process.machine.world.upstream, process.machine.name
        await asyncio.sleep(3.0 if upstream.outage_for(node) == DROPS else REGISTRY_SECONDS)
        if process.is_killed or upstream.outage_for(node) in (REFUSES, DROPS):
            upstream.note_failed_connection(node)
            raise UpstreamDown("the registry cannot be reached")
        if on_connected is not None:
            on_connected()
        if upstream.outage == HANGS:
            await _hang(upstream, HUB_ANSWER_SECONDS if str(hop.url).startswith(HUB_URL) else RESPONSE_SECONDS)
        is_download = method == "GET" and headers.get("Range") != "bytes=0-0"
        purpose = Purpose.DOWNLOAD | _PURPOSE.get() if is_download else Purpose.CHECK
        credential = hop.authorization or headers.get(TOKEN_HEADER)
        reply = upstream.answer(str(hop.url), credential, node, purpose=purpose)
        logging.getLogger(__name__).info("  %s %s with %s: %d", method, hop.url, credential, reply.status)
        if reply.status == 200 and "Range" in headers and reply.body != PAGE_BYTES:
            first, last = map(int, headers["Range"].removeprefix("bytes=").split("-"))
            last = min(last, len(reply.body) - 1)
            reply.headers["Content-Range"] = f"bytes {first}-{last}/{len(reply.body)}"
            reply.status, reply.body = 206, reply.body[first : last + 1]
        reply.headers["Content-Length"] = str(len(reply.body))
        await asyncio.sleep(REGISTRY_SECONDS)
        fields = Headers((name.encode(), value.encode()) for name, value in reply.headers.items())
        return UpstreamResponse(reply.status, fields, b"" if method == "HEAD" else reply.body)

    @asynccontextmanager
    async def stream(self, method: str, hop: Hop, *, headers: Mapping[str, str], **_: object) -> AsyncIterator[Any]:
        answer = await self.send(method, hop, headers=headers)
        async with aclosing(self._body(answer)) as body:
            yield StreamedUpstreamResponse(answer.status, answer.headers, body, begun=answer)

    async def _body(self, answer: UpstreamResponse) -> AsyncGenerator[bytes]:
        yield answer.body

    async def finish(self, begun: UpstreamResponse, read_body: Any) -> None:
        read_body(_Response(Reply(begun.status, begun.headers, begun.body)))

    async def exchange(self, hop: Hop, headers: Mapping[str, str], receive: Any, **_: object) -> UpstreamResponse:
        answer = await self.send("GET", hop, headers=headers)
        if answer.status in (200, 206):
            receive(answer, _Response(Reply(answer.status, answer.headers, answer.body)))
        return answer


def _take_turn(transfer: Any) -> None:
    """In place of a thread that waits for the event loop between two chunks. A pause ends the response."""
    transfer._may_go_on.clear()
    transfer._turn()
    if not (transfer._is_stopped or transfer._may_go_on.is_set()):
        raise SourceUnavailable("the connection was closed during a pause")


# The disk


def _unless_full(write: Callable[..., Any]) -> Callable[..., Any]:
    """A full disk has no blocks for data. Files can still be created, renamed and deleted."""

    def refusing(file: int | Path, *arguments: Any, **options: Any) -> Any:
        process = PROCESS.get()
        is_full = process is not None and (process.is_killed or process.machine.disk == "full")
        if is_full and (isinstance(file, Path) or not os.readlink(f"/proc/self/fd/{file}").startswith("/memfd:")):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(file, *arguments, **options)

    return refusing


def _open_unless_full(path: Path, mode: str = "r", *arguments: Any, _open: Any = Path.open, **options: Any) -> Any:
    return (_unless_full(_open) if mode in ("ab", "wb") else _open)(path, mode, *arguments, **options)


def _save_kept_copies(file: Path, text: str) -> None:
    write_whole(file, text)
    PROCESS.get().machine.world.kept.note_copies()


@contextmanager
def small_tables() -> Iterator[None]:
    """Let a few steps displace as much from a node's tables as a year does."""
    with (
        patch.dict(NameTable.__init__.__kwdefaults__, limit=6),  # One model has five.
        _constants_set("PRINCIPALS_MAX", SMALL_PRINCIPALS_MAX),
        _constants_set("PASSWORDS_MAX", SMALL_PRINCIPALS_MAX),
        patch.dict("app.access.records.store.FactStore.__init__.__kwdefaults__", limit=12),
    ):
        yield


async def erase_tables(node: Any) -> None:
    """Evict all names, all facts that a node does not protect, and what it has derived from them."""
    resolver, store = node.access.requests.context.blob_finder.resolver, node.access.authorizer.facts.local.store
    for name in list(resolver._table):
        await resolver.forget(name)
    with patch.object(store, "_limit", 0):
        store._trim()
    node.access.authorizer.facts._vouched.clear()
    node.access.requests.context.manifests.blob_sizes.clear()
    node.access.requests.context.blob_finder.keys._unsaved.clear()
    node.access.outages._served.clear()
    for hub in node.hubs.values():
        for table in (hub.metadata._files, hub.metadata._listings, hub.files._compared):
            table.clear()


async def erase_grants(node: Any) -> None:
    """Delete the grants from a node's disk, even those in use. A keeper keeps the facts about its repositories."""
    facts = node.access.authorizer.facts
    store = facts.local.store
    for scope in [one for one in store._scopes if not facts.replication.is_keeper(one)]:
        store.remove(scope, [one for one in store.of(scope) if one.is_grant])
    await store._tidy()


@contextmanager
def false_matches() -> Iterator[None]:
    """Let the filters of all nodes match all blobs and names. Among a thousand nodes, about ten do so for each."""

    def holders(gossip: Gossip, key: int) -> list[Member]:
        return [member for member, keys, _ in gossip.known.values() if key in keys or key in _CONTENT_KEYS]

    with patch.object(Gossip, "holders", holders):
        yield


_CONTENT_KEYS: set[int] = set()
"""The hashes of the blobs and names that nodes have advertised."""


def _noted_hash(text: str) -> int:
    """A fact counts only if several keys match, and so does the mark of kept content. That is not left to chance."""
    if not text.startswith(("fact:", "kept:", "access:")):
        _CONTENT_KEYS.add(key_hash(text))
    return key_hash(text)


def all_layers_large() -> AbstractContextManager[object]:
    """Let a starved node leave even the tiny layers of a history to containerd."""
    return patch("app.step_aside.BYTES_MIN", 1)


def few_asked() -> AbstractContextManager[None]:
    """Let a few nodes be too many to ask them all, as in a real cluster."""
    return _constants_set("ASKED_MAX", SMALL_ASKED_MAX)


@contextmanager
def _constants_set(ending: str, value: int) -> Iterator[None]:
    with ExitStack() as stack:
        for module, name in _constants(ending):
            stack.enter_context(patch.object(module, name, value))
        yield


@cache
def _constants(ending: str) -> list[tuple[ModuleType, str]]:
    """Those of the product whose names have this ending, in all modules that define or import them."""
    found = [(module, name) for module in _product_modules() for name in vars(module) if name.endswith(ending)]
    assert found, f"the product has no {ending}"
    return found


def _product_modules() -> list[ModuleType]:
    return [module for name, module in sys.modules.items() if name.startswith("app.")]


_PURE_FUNCTIONS = (
    "app.access.repositories.full_name",
    "app.cache.layout.Layout.content",
    "app.cache.layout.Layout.name",
    "app.content.digest.Digest.parse",
    "app.content.manifest_document.read_document",
    "app.content.names.Name.of_scope",
    "app.content.signatures._without",
    "app.keep.formats.AdvertisementKind.about",
    "app.keep.formats.alias",
    "app.keep.keep_list.watch.parse_list",
    "app.upstream.auth.credentials._parsed",
)
"""All histories call these with the same few arguments, so their results are remembered."""


def _remembering(name: str) -> dict[str, Any]:
    """Return the replacement of a pure function, under its own name and under its names in modules that import it."""
    function = pkgutil.resolve_name(name)
    short = name.rpartition(".")[2]
    importing = (one for one in _product_modules() if vars(one).get(short) is function)
    return dict.fromkeys([name, *(f"{one.__name__}.{short}" for one in importing)], lru_cache(4096)(function))


@contextmanager
def replaced_surroundings() -> Iterator[None]:
    socket = SimpleNamespace(getsockname=lambda: ("127.0.0.1", 5001))
    replacements = {
        "app.assembly.listening": lambda *_: nullcontext({"peer": socket, "http": socket, "hub": socket}),
        "app.server.build.serve_clients": _serving,
        "app.server.build.serve_peers": _serving,
        "app.assembly.joined": _joined,
        "app.swarm.advertiser.key_hash": _noted_hash,
        "app.swarm.client.peer_client._connect": _connect,
        "app.swarm.client.peer_client.ask": _ask,
        "app.download.range_fetch._RangeTransfer._wait_for_turn": _take_turn,
        "app.upstream.source.RetryPolicy": partial(RetryPolicy, rng=assembly._RANDOM),
        "app.upstream.auth.providers.usable_providers": provider.configured,
        "app.upstream.auth.providers.output_of": provider.run_plugin,
        "app.upstream.source.Trust": lambda *_: None,
        "app.upstream.source.UpstreamSource.respond": _as_check(UpstreamSource.respond),
        "app.resolver.manifests.Manifests.stat_or_download": _as_check(Manifests.stat_or_download),
        "app.upstream.source.ControlClient": RegistryClient,
        "app.upstream.source.ByteConnections": RegistryClient,
        "app.containerd.store.content_store.ContainerdApi": lambda *_: PROCESS.get().machine.containerd,
        "app.prepare.unpacking.Snapshots": lambda *_: PROCESS.get().machine.containerd,
        "app.cache.layout.Layout.disk": lambda _layout: PROCESS.get().machine.measured_disk(),
        "app.content.manifest_document.Platform.here": lambda: Platform("linux", PROCESS.get().machine.architecture),
        "app.keep.kept_copies.write_whole": _save_kept_copies,
        "app.pull_tracker.watch.read_cpu": lambda: Machine.measured_cpu(PROCESS.get().machine),
        "pathlib.Path.write_text": _unless_full(Path.write_text),
        "pathlib.Path.open": _open_unless_full,
        "os.pwrite": _unless_full(os.pwrite),
        # These only take time.
        "app.assembly.History": lambda *_: (),
        "app.doctor.health.Health.watching": lambda _health: nullcontext(),
        "app.resolver.fingerprints.ITERATIONS": 1,
        "app.cache.disk_watch.gc": SimpleNamespace(collect=bool),
    }
    for name in _PURE_FUNCTIONS:
        replacements |= _remembering(name)
    with ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(patch(target, replacement))
        yield
