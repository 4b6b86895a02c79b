"""Upstream as a source of chunks. Implements `app.content.source.Upstream`.

This module connects the other modules of the package. Unlike a peer's bytes, upstream's bytes are passed on without a
checksum, because they come from the URL that the client named. `transport.body` checks their range, length and version.
"""

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

import httpx
from cachetools import FIFOCache

from app.concurrency.reloading import Reloading
from app.concurrency.tasks import Tasks
from app.concurrency.timeouts import stepped_timeout
from app.content.byte_range import ByteRange
from app.content.location import BlobInRegistry, FileAtUrl, Location, ManifestInRegistry, Requested
from app.content.opening import FIRST_BYTE, UnreadBody, Write
from app.content.requester import Requester
from app.content.source import Candidate, Content, ManifestStat, Stat
from app.content.url_digest import is_blob_url
from app.errors import (
    ContentChanged,
    PeerdError,
    RangesUnsupported,
    SourceLied,
    SourceUnavailable,
    UpstreamBlocked,
    UpstreamDown,
    UpstreamRejected,
    UpstreamUnavailable,
)
from app.http1 import Pool, Response
from app.upstream.auth.credentials import CredentialFile
from app.upstream.auth.providers import Providers
from app.upstream.auth.token import LogIns, Tokens, token_server
from app.upstream.config import RegistryNames, UpstreamConfig, normal_registry
from app.upstream.dns import DnsLookups, resolve
from app.upstream.firewalls import is_blocked
from app.upstream.hosts import Probed
from app.upstream.hub_api import HubApi
from app.upstream.messages import Hop, Send, UpstreamResponse, blocked_text, failure, sending
from app.upstream.policy.guard import Guard
from app.upstream.policy.trust import Trust
from app.upstream.policy.url import Resolve, UpstreamUrl
from app.upstream.redirects import RedirectCache, ask, headers_of
from app.upstream.registry import Registries
from app.upstream.retry import RetryBudget, RetryPolicy
from app.upstream.transport.async_client import ControlClient, GuardedTransport
from app.upstream.transport.body import REFUSES_RANGES, Accepts, check_span, check_whole, copy_body, probe_file, stat_of
from app.upstream.transport.chain import Chain
from app.upstream.transport.connections import ByteConnections
from app.upstream.transport.dialler import Dialler

_IDLE_CONNECTIONS_MAX = 64

_VERSION_RETRIES = 3
_MANY_SERVERS_RETRIES = 64
"""How often a request is repeated at most to get the expected ETag, if several servers seem to share the URL.

Such servers may have different ETags for the same file, because of Apache's inodes or S3's part counts. But another
ETag may also mean other bytes, so only the expected ETag is accepted. For other URLs the limit is `_VERSION_RETRIES`.
"""

_FILES_MAX = 1000

OnRedirect = Callable[[BlobInRegistry, str, Stat], Awaitable[None]]
"""Called with a blob, the URL to which a trusted registry redirected for it, and that URL's `Stat`.

The store at that URL has sent the blob, in response to a request without `Authorization`."""


@dataclass(eq=False, repr=False)
class UpstreamSource:
    """The entry point for all requests to registries, file servers and model hubs. Create it with `open`.

    One `Guard` checks for all these requests whether their host is allowed. The attribute `registry_hosts` has the
    `scheme://host[:port]` of each registry that a command-line option lists, and `hosts` says how each host is doing.
    """

    registries: Registries
    _tokens: Tokens
    _guard: Guard
    _client: ControlClient
    _connections: ByteConnections
    _retries: RetryPolicy
    _names: RegistryNames
    providers: Providers

    def __post_init__(self) -> None:
        self.registry_hosts = self._names.origins()
        self.hub_api = HubApi(self._guard, self._client, self._retries)
        self.hosts = self._retries.hosts
        self._locations = RedirectCache(self._retries.clock)
        self._version_has_returned: FIFOCache[Hashable, threading.Event] = FIFOCache(_FILES_MAX)
        self.on_redirect: OnRedirect | None = None

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        config: UpstreamConfig,
        executor: Executor,
        *,
        on_refused: Callable[[str], None] = lambda _reason: None,
        retries: RetryPolicy | None = None,
        resolve: Resolve = resolve,
        connect_timeout_seconds: float = 3.0,
        read_timeout_seconds: float = 5.0,
        response_timeout_seconds: float = 30.0,
    ) -> AsyncIterator[Self]:
        """Yield an `UpstreamSource`, and close its connections when the block ends.

        Args:
            config: the options. Invalid options raise ValueError.
            executor: runs the transfers, each in its own thread.
            on_refused: called with the reason whenever the guard refuses a request.
            retries: decides how long to wait for a busy upstream, and supplies the clock, sleeping and randomness.
            resolve: looks up a host name in DNS.
            connect_timeout_seconds: the timeout for the TCP connection, and again for the TLS handshake.
            read_timeout_seconds: how long a transfer may make no progress, after which it may continue from another
                source. Also how long sent data may remain unacknowledged.
            response_timeout_seconds: the timeout for the complete response to a short request. The default is as long
                as overlaybd waits for a registry, and as long as 4 MiB take at 140 KiB/s.
        """
        retries = retries or RetryPolicy()
        names = RegistryNames(config)
        credentials = CredentialFile(config.auth_file)
        await asyncio.to_thread(credentials.check)
        async with AsyncExitStack() as stack:
            lookups = DnsLookups(resolve, await stack.enter_async_context(Tasks()), retries.hosts)
            guard = Guard(names.policy, config.proxies, on_refused=on_refused, resolve=lookups.addresses)
            # containerd's settings are read in a separate thread, so that a hanging disk holds up nothing else, and
            # long transfers do not delay the reading.
            settings_thread = ThreadPoolExecutor(1, "mirror-files")
            stack.callback(settings_thread.shutdown, wait=False, cancel_futures=True)
            trust = await asyncio.to_thread(Trust, config.ca, config.registry_tls, settings_thread)
            dialler = Dialler(guard, trust, connect_timeout_seconds, acknowledged_seconds=read_timeout_seconds)
            pool = stack.enter_context(closing(Pool(idle_max=_IDLE_CONNECTIONS_MAX)))
            transport = GuardedTransport(dialler, pool, response_timeout_seconds=response_timeout_seconds)
            http = await stack.enter_async_context(httpx.AsyncClient(transport=transport, trust_env=False))
            client = ControlClient(dialler, http, response_timeout_seconds=response_timeout_seconds)
            connections = ByteConnections(
                dialler, executor, pool, retries.hosts, read_timeout_seconds=read_timeout_seconds
            )
            tokens = Tokens(client, guard, credentials, retries.clock)
            hosts = Reloading(config.registry_hosts, settings_thread, time.monotonic)
            providers = await stack.enter_async_context(
                Providers.open(config.provider_config, config.provider_dir, retries.clock)
            )
            registry = Registries(names, hosts, guard, tokens, providers, client, retries)
            yield cls(registry, tokens, guard, client, connections, retries, names, providers)

    def candidates(self, content: Content, chunk: int) -> Iterator[Candidate]:
        """Return the attempts to download a chunk from upstream (see `RetryPolicy.attempts`).

        There are no attempts if the content's location at upstream is unknown.
        """
        if content.location is None:
            return iter(())
        return self._retries.attempts(content.location.host, partial(self.fetch, content, content.location), chunk)

    async def stat(self, location: Location) -> Stat:
        """Request the size and the version of a blob or file from upstream.

        Raises UpstreamError, ContentUnknown or SourceLied.
        """
        stat, body = await self.respond(location, FIRST_BYTE)
        await body.discard()
        return stat

    async def respond(self, location: Location, selection: Mapping[str, str]) -> tuple[Stat, UnreadBody]:
        """Request a blob or file, and return its size and version (as `stat` does), and the response's unread body.

        `selection` has the request headers that select a range. If it is empty, or upstream does not send the range,
        the body is the whole file. The caller must close the body.
        """
        is_file = isinstance(location, FileAtUrl)
        chain = Chain(self._client, self._connections, needs_alert=is_file)  # A blob has its digest.

        async def ask_for(headers: Mapping[str, str]) -> UpstreamResponse:
            send = sending(chain.get, headers)
            return await self._ask(location, send, self._retries.begin())

        async with aclosing(chain):
            stat, span = await probe_file(ask_for, selection, str(location))
            return chain.described(stat) if is_file else stat, chain.take_body(span, stat.size)

    async def manifest_stat(self, location: ManifestInRegistry) -> ManifestStat:
        """Return the digest, media type and size of the current manifest. Raises the same errors as `stat`."""
        return await self.registries.manifest_stat(location)

    async def manifest(self, location: ManifestInRegistry) -> tuple[bytes, str]:
        """Return the bytes of a manifest, not checked against their digest, and its media type. Raises as `stat`."""
        return await self.registries.manifest(location)

    def is_for_pods(self, location: Requested) -> bool:
        """Return whether `--pod-hosts` lists the host of `location`."""
        url = location.url if isinstance(location, FileAtUrl) else f"https://{normal_registry(location.registry)}"
        try:
            self._names.policy.check_requester(UpstreamUrl.parse(url, Requester.POD).origin, Requester.POD)
        except PeerdError:
            return False
        return True

    async def probe(self, location: Requested, seconds: float) -> Probed:
        """Test whether upstream has an outage, with anonymous HEAD requests.

        Upstream is down if all of its hosts (the registry and its mirrors) are down. A host is down if:

        * it accepts no connection within `seconds / number of hosts`,
        * it responds with a 5xx other than 501, or
        * it is a registry whose token server is down.

        The requests have no credential, because a client could choose a credential that makes upstream fail.
        """
        try:
            urls = await self._urls(location)
        except PeerdError:
            return Probed.UP
        for url in urls:  # In turn, because a later host must not be asked while an earlier one works.
            found = await self._probe_host(url, seconds / len(urls), is_registry=not isinstance(location, FileAtUrl))
            if found is not Probed.DOWN:
                return found
        return Probed.DOWN if urls else Probed.UP

    async def _probe_host(self, url: UpstreamUrl, seconds: float, *, is_registry: bool) -> Probed:
        if isinstance(response := await self._head(url, seconds), Probed):
            return response
        if response.status >= 500 and response.status != 501:  # 501: the server does not support HEAD.
            return Probed.DOWN
        if not is_registry or (realm := token_server(response.headers.get("WWW-Authenticate"))) is None:
            return Probed.UP
        try:
            realm_url = self._guard.redirected(url, realm, by_registry=True)
        except PeerdError:
            return Probed.UP
        if isinstance(response := await self._head(realm_url, seconds), Probed):
            return response
        # This request names no scope, so even a working token server may respond with 500.
        return Probed.DOWN if response.status >= 502 else Probed.UP

    async def _head(self, url: UpstreamUrl, seconds: float) -> UpstreamResponse | Probed:
        """Send an anonymous HEAD, and return the response. If the request fails, return the host's state instead."""
        connected = asyncio.Event()
        try:
            async with stepped_timeout(seconds):
                return await self._client.send(
                    "HEAD", Hop(url), headers={}, body_bytes_max=0, on_connected=connected.set
                )
        except TimeoutError:
            return Probed.SILENT if connected.is_set() else Probed.DOWN
        except PeerdError as error:
            return Probed.DOWN if isinstance(error, UpstreamDown) else Probed.UP

    async def fetch(self, content: Content, location: Location, span: ByteRange, write: Write) -> None:
        """Make one attempt to download `span` of `content`, and pass it to `write`.

        If a file without a digest arrives in an unexpected version (another ETag or date), the request is repeated a
        limited number of times, because another server behind the same URL may have the expected version. Raises the
        errors of `Candidate.fetch`.
        """
        opening = location.opening
        if opening is not None and not span.start and span.stop <= content.opened_bytes and (body := opening.take()):
            try:
                await opening.aclose()  # This fetch has the leases, so other nodes need not wait any longer.
                await body.copy_to(write, span.stop)
            finally:
                await body.close()
            return
        if span.start > 0 and (not content.stat.ranged or self._locations.ignores_ranges(location)):
            raise RangesUnsupported(f"upstream of {location} can only be read from the beginning")
        if content.digest is not None or not isinstance(location, FileAtUrl):
            await self._fetch(content, location, span, write, None)
            return
        expected = received = content.stat
        key = location.canonical_url, expected.validator
        has_returned: threading.Event | None = None  # Set if this version is sent again after another one.

        def accepts(version: Stat) -> bool:
            nonlocal received
            received = version
            if has_returned is not None and version.validator == expected.validator:
                has_returned.set()
            return version.validator == expected.validator

        for repeats in itertools.count():
            has_returned = self._version_has_returned.get(key)
            try:
                await self._fetch(content, location, span, write, accepts)
            except ContentChanged:  # Or another server behind the same URL has responded. None of its bytes were used.
                is_alike = (
                    received is not expected
                    and received.last_modified is not None
                    and (received.size, received.last_modified) == (expected.size, expected.last_modified)
                )
                has_many_servers = self._version_has_returned.setdefault(key, threading.Event()).is_set() or is_alike
                if repeats >= (_MANY_SERVERS_RETRIES if has_many_servers else _VERSION_RETRIES):
                    raise
            else:
                return

    async def _fetch(
        self, content: Content, location: Location, span: ByteRange, write: Write, accepts: Accepts | None
    ) -> None:
        whole = span.covers(content.size) or not content.stat.ranged
        check: Callable[..., None] = check_whole if whole else partial(check_span, span=span)
        await self._transfer(
            location,
            # Without If-Range: some servers then send the whole file although nothing changed, and `check_span`
            # compares versions anyway.
            {} if whole else {"Range": f"bytes={span.start}-{span.stop - 1}"},
            partial(check, stat=content.stat, accepts=accepts),
            partial(copy_body, write=write, size=len(span), from_whole=whole and not span.covers(content.size)),
        )

    async def _transfer(
        self,
        location: Location,
        headers: Mapping[str, str],
        check: Callable[[UpstreamResponse], None],
        read_body: Callable[[Response], None],
    ) -> None:
        """Request the bytes of a blob or file, and read the response in a thread.

        `check` raises an error for a wrong response, and `read_body` reads the body of a correct response. Errors after
        which another attempt may succeed are raised as SourceUnavailable.
        """

        def receive(answer: UpstreamResponse, response: Response) -> None:
            check(answer)
            read_body(response)

        exchange = sending(partial(self._connections.exchange, receive=receive), headers)
        remembered = self._locations.remembered(location)
        sent_range = self._locations.sent_range(location)
        first_response: UpstreamResponse | None = None

        async def send(hop: Hop) -> UpstreamResponse:
            nonlocal first_response
            if first_response is not None and hop == remembered:
                answer, first_response = first_response, None
                return answer
            return await exchange(hop)

        try:
            # Most chunks come from the same URL as the previous chunk. Follow the redirects again only if the request
            # to that URL fails.
            if remembered is not None and self._retries.pause_of(remembered) is None:
                first_response = await exchange(remembered)
                if first_response.status in (200, 206):  # `check` has accepted it already.
                    return
            answer = await self._ask(location, send, self._retries.begin(quick_retries=0))
            if answer.status in REFUSES_RANGES and sent_range:
                # Upstream can handle ranges, so this is a temporary failure. If the next attempt gets the same
                # response, `check` decides.
                raise failure(answer, "the content")
            if answer.status not in (200, 206):
                check(answer)
        except PeerdError as error:
            # The remembered location may be the cause, so the next attempt starts at the client's own URL.
            self._locations.forget(location, ignores_ranges=isinstance(error, RangesUnsupported) and not sent_range)
            if _is_worth_a_retry(error, location):
                raise SourceUnavailable(str(error)) from error
            raise

    async def _ask(self, location: Location, send: Send, budget: RetryBudget) -> UpstreamResponse:
        """Request a blob or file, and remember where the redirects ended."""
        urls = await self._urls(location)
        if isinstance(location, FileAtUrl):
            # The node credential is never used for a file. If the file's own server sends a challenge, the client
            # itself must log in.
            log_in = LogIns(self._tokens, self._guard, budget, first=urls[0].origin, scope=None)
            hop = Hop(urls[0], location.authorization)
            asking = ask(hop, send, guard=self._guard, budget=budget, log_in=log_in)
            last, response = await self.hosts.watch(location.host, location.requester, asking)
            if _is_at_registry_api(location) and await is_blocked(self._client, urls[0], last, response):
                raise UpstreamBlocked(blocked_text(last.url), status=403)
        else:
            last, response = await self._ask_registry(location, urls, send, budget)
        self._locations.remember(location, last.url if last.url in urls else urls[0], last, response.status)
        return response

    async def _ask_registry(
        self, blob: BlobInRegistry, urls: list[UpstreamUrl], send: Send, budget: RetryBudget
    ) -> tuple[Hop, UpstreamResponse]:
        """Request a blob, and tell `on_redirect` where the registry has redirected the request.

        That function records which blob the redirect's target URL serves. overlaybd (a snapshotter for lazy image
        loading) later asks peerd for that URL, without naming the digest.
        """
        target: UpstreamUrl | None = None

        async def watched(hop: Hop) -> UpstreamResponse:
            nonlocal target
            if hop.url in urls:
                target = None
            elif target is None:
                target = hop.url
            return await send(hop)

        last, response = await self.registries.ask(blob, watched, budget)
        # With a credential, the store may have sent other bytes than it sends for the URL alone.
        is_at_store = response.status in (200, 206) and last.authorization is None
        if self.on_redirect and target is not None and is_at_store and self.registries.is_trusted(blob.registry):
            with suppress(SourceLied):  # The caller checks the response.
                await self.on_redirect(blob, str(target), stat_of(response))
        return last, response

    async def _urls(self, location: Requested) -> list[UpstreamUrl]:
        if isinstance(location, FileAtUrl):
            return [self._file_url(location)]
        return await self.registries.urls(location)

    def _file_url(self, location: FileAtUrl) -> UpstreamUrl:
        """Return the checked URL of a file, with the client's headers.

        A URL at a listed registry gets the same TLS settings as requests for that registry under `/v2`.
        """
        requester = location.requester
        # Check this first, because the guard's other errors recommend options that would not help a pod.
        if requester is Requester.POD:
            self._guard.check_requester(UpstreamUrl.parse(location.url, requester).origin, requester)
        url = replace(self._guard.url(location.url, requester), headers=headers_of(location))
        name = self._names.name_at(url.origin)
        return url if name is None else url.at_registry(name, is_pull=is_blob_url(location.url))


def _is_at_registry_api(location: FileAtUrl) -> bool:
    """Return whether a file's URL is a blob URL of a registry's API.

    Returns False for a URL with a query. Such a URL is probably signed, so a 403 for it means a rejected signature and
    not a firewall.
    """
    return location.digest is not None and "?" not in location.url and is_blob_url(location.url)


def _is_worth_a_retry(error: PeerdError, location: Location) -> bool:
    """Return whether another attempt at a transfer may succeed.

    Returns True if upstream was unavailable, with two exceptions:

    * Upstream is busy. The request has then already had its retries.
    * Upstream has rejected a file request that may contain a credential or signature, which may have expired.
    """
    if isinstance(error, UpstreamRejected) and isinstance(location, FileAtUrl) and not location.is_anonymous:
        return False  # S3 and Google Cloud Storage respond with 400 to some expired signatures.
    return isinstance(error, UpstreamUnavailable) and error.retry_after_seconds is None
