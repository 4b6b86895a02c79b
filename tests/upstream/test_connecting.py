"""Connections to upstreams: addresses, certificates and proxies.

All addresses here are on loopback, and the proxies connect only there, so that even a broken guard sends nothing
elsewhere.
"""

import asyncio
import contextlib
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from app.content.byte_range import ByteRange
from app.errors import UpstreamDown, UpstreamForbidden, UpstreamUnavailable
from app.upstream.config import UpstreamConfig
from app.upstream.policy.proxies import Proxies
from app.upstream.policy.url import Address
from app.upstream.retry import RetryPolicy
from tests.upstream.certificates import Authority
from tests.upstream.connecting import DATA, ETAG, FakeDns, failures, honest, stat_and_fetch
from tests.upstream.conversation import Asked, Serve, Upstream, Wire, listening, part, response, upstream
from tests.upstream.reading import BytesSink, content, fetch, file


@pytest.fixture
async def store(serve) -> Upstream:
    return await serve(honest)


@pytest.mark.parametrize("before", [[], ["127.0.0.9"]], ids=["one address", "the first refuses"])
async def test_checked_address_is_used_and_host_header_has_the_name(open_source, store: Upstream, before: list) -> None:
    dns = FakeDns([*before, "127.0.0.1"])
    source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=dns)
    await stat_and_fetch(source, f"http://store.test:{store.port}/x")
    assert {asked.headers["host"] for asked in store.asked} == {f"store.test:{store.port}"}
    assert dns.asked == ["store.test"]


async def test_name_with_only_loopback_addresses_is_forbidden(open_source) -> None:
    async with upstream(honest) as trap:
        url, dns, refused = f"http://rebind.example:{trap.port}/x", FakeDns(["127.0.0.2", "127.0.0.1"]), []
        source = await open_source(UpstreamConfig(), resolve=dns, on_refused=refused.append)
        with pytest.raises(UpstreamForbidden):
            await source.stat(file(url))
        with pytest.raises(UpstreamForbidden):
            await fetch(source, content(file(url), len(DATA)), 0, 5)
        assert refused == ["address", "address"]
        assert trap.connections == 0


@contextlib.contextmanager
def black_hole(address: str, port: int) -> Iterator[None]:
    """Let connections to `address` get no reply: Linux drops them while the queue of a listener is full."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        listener = socket.create_server((address, port), family=family, backlog=0)
    except OSError as error:
        pytest.skip(f"cannot listen at {address}: {error}")
    with listener, socket.create_connection((address, port)):
        yield


@pytest.mark.parametrize("dead", ["::1", "127.0.0.2"])
async def test_silent_address_does_not_hold_up_the_next(open_source, dead: str) -> None:
    """One after the other, the first address would use up a time-out that is longer than this test may take."""
    async with upstream(honest) as store, asyncio.timeout(30):
        with black_hole(dead, store.port):
            dns = FakeDns([dead, "127.0.0.1"])
            source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=dns, connect_timeout_seconds=600)
            await stat_and_fetch(source, f"http://store.test:{store.port}/x")


async def test_silent_addresses_are_an_outage(open_source, store: Upstream) -> None:
    with black_hole("127.0.0.2", store.port):
        dns = FakeDns(["127.0.0.2"])
        source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=dns, connect_timeout_seconds=0.1)
        for error in await failures(source, f"http://store.test:{store.port}/x"):
            assert type(error) is UpstreamDown
            assert "timed out" in str(error)


async def test_dns_may_take_longer_than_connecting(open_source, store: Upstream) -> None:
    async def slow(host: str, port: int) -> Sequence[Address]:
        await asyncio.sleep(0.3)
        return [ip_address("127.0.0.1")]

    source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=slow, connect_timeout_seconds=0.2)
    await stat_and_fetch(source, f"http://store.test:{store.port}/x")


async def test_starved_node_does_not_take_upstream_for_down(open_source, store: Upstream) -> None:
    async def starve() -> None:
        for _ in range(1000):
            time.sleep(0.3)
            await asyncio.sleep(0)

    source = await open_source(UpstreamConfig(allow=("127.0.0.0/8",)), connect_timeout_seconds=0.2)
    starving = asyncio.create_task(starve())
    try:
        assert (await source.stat(file(f"{store.url}/x"))).size == len(DATA)
    finally:
        starving.cancel()


async def test_request_is_not_repeated_while_dns_is_silent(open_source) -> None:
    pauses: list[float] = []

    async def pause(seconds: float) -> None:
        pauses.append(seconds)

    async def silent(host: str, port: int) -> Sequence[Address]:
        return await asyncio.Future()

    source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=silent, retries=RetryPolicy(sleep=pause))
    await failures(source, "http://store.test/x", match="DNS did not answer for store.test")
    assert pauses == []


async def test_all_addresses_refuse(open_source) -> None:
    async with upstream(honest) as store:
        port = store.port
    source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=FakeDns(["127.0.0.9", "127.0.0.1"]))
    await failures(source, f"http://store.test:{port}/x", match="refused")


async def test_reused_connection_needs_no_dns(open_source, store: Upstream) -> None:
    dns = FakeDns(["127.0.0.1"])
    source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=dns)
    what = content(file(f"http://store.test:{store.port}/x"), len(DATA), ETAG)
    for _ in range(5):
        await fetch(source, what, 0, 5)
    assert len(dns.asked) == store.connections == 1


async def test_tls_checks_name_at_checked_address(open_source, authority: Authority) -> None:
    async with upstream(honest, ssl=authority.server("store.test")) as store:
        source = await open_source(UpstreamConfig(allow=("*.test",), ca=authority.ca), resolve=FakeDns(["127.0.0.1"]))
        await stat_and_fetch(source, f"https://store.test:{store.port}/x")
        assert len(store.asked) == 2


@pytest.mark.parametrize("host", ["other.test", "store.test"], ids=["another name", "unknown CA"])
async def test_untrusted_certificate(open_source, authority: Authority, tmp_path: Path, host: str) -> None:
    issuer = authority if host == "other.test" else Authority(tmp_path / "other")
    async with upstream(honest, ssl=issuer.server(host)) as store:
        source = await open_source(UpstreamConfig(allow=("*.test",), ca=authority.ca), resolve=FakeDns(["127.0.0.1"]))
        url = f"https://store.test:{store.port}/x"
        await failures(source, url, match="--upstream-ca")
        assert store.asked == []


async def test_names_at_one_address_share_no_connection(open_source, authority: Authority) -> None:
    async with upstream(honest, ssl=authority.server("store.test")) as store:
        source = await open_source(UpstreamConfig(allow=("*.test",), ca=authority.ca), resolve=FakeDns(["127.0.0.1"]))
        await stat_and_fetch(source, f"https://store.test:{store.port}/x")
        await failures(source, f"https://other.test:{store.port}/x", match="certificate")


async def test_cancelled_tls_transfer_writes_no_ciphertext(open_source, authority: Authority) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            await wire.send(part(DATA, asked, ETag='"e"')[:-1])
            await wire.gone()

    async with upstream(script, ssl=authority.server("store.test")) as store:
        source = await open_source(UpstreamConfig(allow=("*.test",), ca=authority.ca), resolve=FakeDns(["127.0.0.1"]))
        what = content(file(f"https://store.test:{store.port}/x"), len(DATA), ETAG)
        for _ in range(10):
            sink = BytesSink()
            task = asyncio.create_task(next(source.candidates(what, 0)).fetch(ByteRange(1, len(DATA)), sink))
            assert await asyncio.to_thread(sink.written.wait, 10)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert DATA[1:].startswith(bytes(sink.data))


async def test_missing_ca_file(open_source, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="--upstream-ca"):
        await open_source(UpstreamConfig(ca=tmp_path / "missing.pem"))


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    writer.close()


@dataclass
class RunningProxy:
    port: int = 0
    heads: list[str] = field(default_factory=list)


@asynccontextmanager
async def proxy(upstream_port: int, *, tls: ssl.SSLContext | None = None) -> AsyncIterator[RunningProxy]:
    """Run a proxy that connects every request to 127.0.0.1:`upstream_port`, whatever its host."""
    running = RunningProxy()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            head = await reader.readuntil(b"\r\n\r\n")
            running.heads.append(head.decode())
            upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", upstream_port)
            if head.startswith(b"CONNECT "):
                writer.write(b"HTTP/1.1 200 Connected\r\n\r\n")
            else:
                upstream_writer.write(head)
            await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))

    async with listening(serve, ssl=tls) as running.port:
        yield running


def proxies_at(port: int, scheme: str = "http") -> Proxies:
    url = f"{scheme}://me:secret@127.0.0.1:{port}"
    return Proxies.from_environment({"HTTP_PROXY": url, "HTTPS_PROXY": url})


async def no_dns(host: str, port: int) -> Sequence[Address]:
    raise AssertionError("the proxy resolves names")


async def test_http_through_a_proxy(open_source) -> None:
    async with upstream(honest) as store, proxy(store.port) as proxy_server:
        source = await open_source(UpstreamConfig(proxies=proxies_at(proxy_server.port)), resolve=no_dns)
        await stat_and_fetch(source, "http://store.example//x%2b?sig=%2f")
        # This proxy passes requests on unchanged.
        assert [(asked.target, asked.headers["proxy-authorization"]) for asked in store.asked] == [
            ("http://store.example//x%2b?sig=%2f", "Basic bWU6c2VjcmV0")
        ] * 2
        assert {asked.headers["host"] for asked in store.asked} == {"store.example"}


@pytest.mark.parametrize("scheme", ["http", "https"], ids=["proxy without TLS", "proxy with TLS"])
async def test_https_through_a_proxy(open_source, authority: Authority, scheme: str) -> None:
    tls = authority.server("127.0.0.1") if scheme == "https" else None
    async with (
        upstream(honest, ssl=authority.server("store.example")) as store,
        proxy(store.port, tls=tls) as proxy_server,
    ):
        proxies = replace(proxies_at(proxy_server.port, scheme), http=None)
        source = await open_source(UpstreamConfig(proxies=proxies, ca=authority.ca), resolve=no_dns)
        await stat_and_fetch(source, "https://store.example//x%2b?sig=%2f")
        assert [head.split(" ")[:2] for head in proxy_server.heads] == [["CONNECT", "store.example:443"]]
        assert all("proxy-authorization: basic bwu6c2vjcmv0" in head.lower() for head in proxy_server.heads)
        assert {asked.target for asked in store.asked} == {"//x%2b?sig=%2f"}
        assert all("proxy-authorization" not in asked.headers for asked in store.asked)


async def test_private_hosts_are_forbidden_behind_proxy(open_source) -> None:
    async with upstream(honest) as store, proxy(store.port) as proxy_server:
        source = await open_source(UpstreamConfig(proxies=proxies_at(proxy_server.port)), resolve=no_dns)
        for url in ("http://store.internal/", "http://store/", f"{store.url}/x"):
            with pytest.raises(UpstreamForbidden):
                await source.stat(file(url))
        assert (proxy_server.heads, store.connections) == ([], 0)


async def test_exempt_host_is_reached_without_proxy(open_source) -> None:
    async with upstream(honest) as store, proxy(store.port) as proxy_server:
        proxies = Proxies.from_environment({"HTTP_PROXY": f"http://127.0.0.1:{proxy_server.port}", "NO_PROXY": ".test"})
        source = await open_source(UpstreamConfig(proxies=proxies, allow=("*.test",)), resolve=FakeDns(["127.0.0.1"]))
        await stat_and_fetch(source, f"http://store.test:{store.port}/x")
        assert proxy_server.heads == []


def answering(reply: bytes) -> Serve:
    """A server that sends `reply` to whatever it gets, and hangs up."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            await reader.read(65536)
            writer.write(reply)
            writer.write_eof()
            await reader.read()

    return serve


@pytest.mark.parametrize(
    ("schemes", "reply", "kind", "text"),
    [
        ("http https", response(407), UpstreamUnavailable, "it answers 407 Proxy Authentication Required"),
        ("http http", response(407), UpstreamUnavailable, "it answers 407 Proxy Authentication Required"),
        ("http https", response(403, b"no"), UpstreamUnavailable, "it answers 403 Forbidden"),
        ("http https", response(502), UpstreamDown, "it answers 502 Bad Gateway"),
        ("http https", response(503, b"no route"), UpstreamDown, "it answers 503 Service Unavailable"),
        ("http https", b"SSH-2.0\r\n", UpstreamUnavailable, "the response is not HTTP/1.1"),
        ("http https", b"", UpstreamDown, "closed by the other side"),
        ("socks5 https", response(400), UpstreamUnavailable, "it is not a SOCKS5 proxy"),
        ("socks5 https", b"\5\xff", UpstreamUnavailable, "it accepts no login by password"),
        ("socks5 https", b"\5\2\1\1", UpstreamUnavailable, "it refuses the user name or the password"),
        ("socks5 http", b"\5\0\5\2", UpstreamUnavailable, 'it answers "connection not allowed by ruleset"'),
        ("socks5 http", b"\5\0\5\4", UpstreamDown, 'it answers "host unreachable"'),
        ("socks5 https", b"\5\0\5\5", UpstreamDown, 'it answers "connection refused"'),
    ],
)
async def test_proxy_that_fails(open_source, schemes: str, reply: bytes, kind: type, text: str) -> None:
    of_proxy, of_url = schemes.split()
    async with listening(answering(reply)) as port:
        source = await open_source(UpstreamConfig(proxies=proxies_at(port, of_proxy)), resolve=no_dns)
        for error in await failures(source, f"{of_url}://store.example/x"):
            assert type(error) is kind
            assert str(error).endswith(f"the proxy {of_proxy}://127.0.0.1:{port}: {text}")


@asynccontextmanager
async def socks_proxy(upstream_port: int, bound: bytes) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Run a SOCKS5 proxy that connects to 127.0.0.1:`upstream_port`. Yields its port, and the logins and requests."""
    received: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if 2 in (await reader.read(512))[2:]:
            writer.write(b"\5\2")
            received.append(await reader.read(512))
            writer.write(b"\1\0")
        else:
            writer.write(b"\5\0")
        received.append(await reader.read(512))
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", upstream_port)
        writer.write(b"\5\0\0" + bound + b"\0\1")
        await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))

    async with listening(serve) as port:
        yield port, received


@pytest.mark.parametrize(
    ("proxy_begins", "origin", "bound", "expected"),
    [
        ("socks5://", "http://store.example", b"\1" + bytes(4), [b"\5\1\0\3\x0dstore.example\0\x50"]),
        (
            "socks5h://me:p%40ss@",
            "https://store.example",
            b"\4" + bytes(16),
            [b"\1\2me\4p@ss", b"\5\1\0\3\x0dstore.example\1\xbb"],
        ),
        ("socks5://me@", "http://store.example:81", b"\3\2ab", [b"\1\2me\0", b"\5\1\0\3\x0dstore.example\0\x51"]),
    ],
)
async def test_through_a_socks_proxy(
    open_source, authority: Authority, proxy_begins: str, origin: str, bound: bytes, expected: list[bytes]
) -> None:
    tls = authority.server("store.example") if origin.startswith("https") else None
    async with upstream(honest, ssl=tls) as store, socks_proxy(store.port, bound) as (port, received):
        proxies = Proxies.from_environment(
            dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), f"{proxy_begins}proxy.test:{port}")
        )
        dns = FakeDns(["127.0.0.9", "127.0.0.1"])
        source = await open_source(UpstreamConfig(proxies=proxies, ca=authority.ca), resolve=dns)
        await stat_and_fetch(source, f"{origin}//x%2b")
        assert received == expected
        assert set(dns.asked) == {"proxy.test"}
        assert [(asked.target, "proxy-authorization" in asked.headers) for asked in store.asked] == [
            ("//x%2b", False)
        ] * 2


@pytest.mark.parametrize(
    ("scheme", "reply", "kind"),
    [
        pytest.param("http", b"", UpstreamDown, id="no response"),
        pytest.param("https", b"", UpstreamDown, id="no response to the handshake"),
        pytest.param("http", b"nonsense\r\n\r\n", UpstreamUnavailable, id="not HTTP"),
        pytest.param("http", b"SSH-2.0\r\n", UpstreamUnavailable, id="not HTTP, one line"),
        pytest.param("https", b"\x15\3\3\0\2\2\x28", UpstreamUnavailable, id="an alert"),
    ],
)
async def test_only_a_missing_response_is_an_outage(source, scheme: str, reply: bytes, kind: type) -> None:
    async with listening(answering(reply)) as port:
        assert [type(error) for error in await failures(source, f"{scheme}://127.0.0.1:{port}/x")] == [kind] * 2


@contextlib.contextmanager
def alerting(tls: ssl.SSLContext) -> Iterator[int]:
    """Run a server that only shakes hands. Unlike asyncio's, it sends an alert if that fails. Yields its port."""

    def serve() -> None:
        with contextlib.suppress(OSError):
            for _ in range(10):
                with listener.accept()[0] as accepted, contextlib.suppress(OSError):
                    tls.wrap_socket(accepted, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = threading.Thread(target=serve)
        serving.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            serving.join(10)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_missing_client_certificate_is_no_outage(open_source, authority: Authority, version) -> None:
    tls = authority.server("127.0.0.1", clients_of=authority)
    tls.maximum_version = version
    source = await open_source(UpstreamConfig(allow=("127.0.0.1",), ca=authority.ca))
    async with upstream(honest, ssl=tls) as without_alert:
        with alerting(tls) as with_alert:
            for port in (without_alert.port, with_alert):
                for error in await failures(source, f"https://127.0.0.1:{port}/x"):
                    assert type(error) is UpstreamUnavailable
                    assert "TLS" in str(error)


async def test_error_names_unreachable_proxy(open_source) -> None:
    async with listening(no_dns) as port:
        pass
    source = await open_source(UpstreamConfig(proxies=proxies_at(port)), resolve=no_dns)
    named = f"the proxy http://127.0.0.1:{port}: Connection refused"
    await failures(source, "https://store.example/x", match=named)


async def test_server_without_tls_is_reported_with_advice(open_source) -> None:
    async with listening(answering(response(400))) as port:
        source = await open_source(UpstreamConfig(allow=("*.test",)), resolve=FakeDns(["127.0.0.1"]))
        with pytest.raises(UpstreamUnavailable, match=r"does not use TLS; .* --registry NAME=http://"):
            await source.stat(file(f"https://store.test:{port}/x"))
