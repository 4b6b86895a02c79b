from unittest.mock import AsyncMock

import pytest

from app.errors import ContentUnknown, UpstreamDenied, UpstreamForbidden, UpstreamUnavailable
from app.upstream.config import UpstreamConfig
from app.upstream.source import UpstreamSource
from tests.support.origin import always
from tests.support.trap import FORBIDDEN_HOST, trap
from tests.upstream.conversation import Asked, Wire, part, response, serving, upstream
from tests.upstream.reading import content, etag, fetch, file
from tests.upstream.registry import BLOB, Registry, blob

DATA = bytes(range(256))
OWN = "Bearer OWN"
honest = serving(DATA, ETag='"e"')


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_followed_statuses(source: UpstreamSource, status: int) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(status, Location=f"{store.url}//signed%2b?sig=%2f"))

    async with upstream(honest) as store, upstream(script) as origin:
        location = file(f"{origin.url}/x")
        assert (await source.stat(location)).size == 256
        assert await fetch(source, content(location, 256, etag('"e"')), 5, 9) == DATA[5:9]
        assert [asked.target for asked in store.asked] == ["//signed%2b?sig=%2f"] * 2


@pytest.mark.parametrize("answer", [response(302), *(response(n, Location="/elsewhere") for n in (300, 304, 305))])
async def test_other_3xx_or_missing_location_is_not_followed(source: UpstreamSource, answer: bytes) -> None:
    async with upstream(always(answer)) as origin:
        with pytest.raises(UpstreamUnavailable):
            await source.stat(file(f"{origin.url}/x"))
        assert len(origin.asked) == 1


async def test_credential_is_not_sent_to_another_origin(source: UpstreamSource) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        if asked.target == "/x":
            await wire.send(response(307, Location="/y"))
        else:
            await wire.send(response(307, Location=f"{store.url}/z"))

    async with upstream(honest) as store, upstream(script) as origin:
        location = file(f"{origin.url}/x", authorization=OWN)
        await source.stat(location)
        await fetch(source, content(location, 256, etag('"e"')), 5, 9)
        assert [asked.authorization for asked in origin.asked] == [OWN, OWN]
        assert [asked.authorization for asked in store.asked] == [None, None], "another port is another origin"


async def test_redirect_target_is_remembered(source: UpstreamSource) -> None:
    async with upstream(honest) as store, upstream(always(response(307, Location=f"{store.url}/signed"))) as origin:
        location = file(f"{origin.url}/x")
        for start in range(5):
            assert await fetch(source, content(location, 256, etag('"e"')), start, start + 9) == DATA[start : start + 9]
        assert len(origin.asked) == 1


async def test_listener_gets_the_size_of_the_whole_blob_from_a_redirected_range(open_source, serve) -> None:
    store = await serve(serving(BLOB, ETag='"e"'))
    registry = await serve(Registry(redirect=f"{store.url}/signed"))
    source = await open_source(UpstreamConfig({"example.local": registry.url}, allow=("127.0.0.1:*",)))
    source.on_redirect = listener = AsyncMock()
    assert await fetch(source, content(blob("example.local"), len(BLOB)), 5, 9) == BLOB[5:9]
    _, url, stat = listener.call_args.args
    assert (url, stat.size, stat.ranged) == (f"{store.url}/signed", len(BLOB), True)


async def test_redirect_target_is_not_used_for_other_credentials(source: UpstreamSource) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(307, Location=f"{store.url}/signed") if asked.authorization else response(403))

    async with upstream(honest) as store, upstream(script) as origin:
        await source.stat(file(f"{origin.url}/x", authorization=OWN))
        with pytest.raises(UpstreamDenied):
            await source.stat(file(f"{origin.url}/x"))


@pytest.mark.parametrize("status", [400, 401, 403, 404])
async def test_expired_redirect_target_is_requested_again(source: UpstreamSource, status: int) -> None:
    signature = 1

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(307, Location=f"{store.url}/x?sig={signature}"))

    async def signed(asked: Asked, wire: Wire) -> None:
        if asked.target == f"/x?sig={signature}":
            await honest(asked, wire)
        else:
            await wire.send(response(status, b"expired"))

    async with upstream(signed) as store, upstream(script) as origin:
        what = content(file(f"{origin.url}/x"), 256, etag('"e"'))
        await fetch(source, what, 5, 9)
        signature = 2
        assert await fetch(source, what, 5, 9) == DATA[5:9]
        assert (await source.stat(what.location)).size == 256
        assert len(origin.asked) == 3, "twice for the bytes and once for the version"


async def test_deleted_file_is_unknown(source: UpstreamSource) -> None:
    exists = True

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(307, Location=f"{store.url}/signed") if exists else response(404))

    async def file_server(asked: Asked, wire: Wire) -> None:
        await (honest(asked, wire) if exists else wire.send(response(403)))

    async with upstream(file_server) as store, upstream(script) as origin:
        what = content(file(f"{origin.url}/x"), 256, etag('"e"'))
        await fetch(source, what, 5, 9)
        exists = False
        with pytest.raises(ContentUnknown):
            await fetch(source, what, 5, 9)


async def test_maximum_number_of_redirects(source: UpstreamSource) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        left = int(asked.target[1:])
        await (wire.send(response(302, Location=f"/{left - 1}")) if left else honest(asked, wire))

    async with upstream(script) as origin:
        assert (await source.stat(file(f"{origin.url}/20"))).size == 256
        with pytest.raises(UpstreamUnavailable, match="more than 20 times"):
            await source.stat(file(f"{origin.url}/21"))


@pytest.mark.parametrize(
    ("location", "address"),
    [
        (f"http://{FORBIDDEN_HOST}", FORBIDDEN_HOST),
        (f"//[::ffff:{FORBIDDEN_HOST}]", FORBIDDEN_HOST),
        ("http://0x7f.1", "127.0.0.1"),
        ("ftp://127.0.0.1", "127.0.0.1"),
        ("http://me@127.0.0.1", "127.0.0.1"),
    ],
)
async def test_redirects_to_forbidden_hosts(open_source, location: str, address: str) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(302, Location=f"{location}:{port}/"))

    async with upstream(script) as origin:
        refused: list[str] = []
        source = await open_source(UpstreamConfig(allow=("127.0.0.1:*",)), on_refused=refused.append)
        with trap(address) as port:
            with pytest.raises(UpstreamForbidden):
                await source.stat(file(f"{origin.url}/x"))
            with pytest.raises(UpstreamForbidden):
                await fetch(source, content(file(f"{origin.url}/x"), 256), 5, 9)
        assert len(refused) == 2
        assert len(origin.asked) == 2


@pytest.mark.parametrize(
    ("location", "target"),
    [
        pytest.param("/files/Llama 3 8B.gguf", "/files/Llama%203%208B.gguf", id="spaces"),
        pytest.param("../files/modèle".encode().decode("latin-1"), "/files/mod%C3%A8le", id="UTF-8"),
        pytest.param('?name="a b"&sig=a%2fb', "/d/x?name=%22a%20b%22&sig=a%2fb", id="a signed query"),
    ],
)
async def test_unescaped_location_is_followed(source: UpstreamSource, location: str, target: str) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await (honest(asked, wire) if asked.target == target else wire.send(response(302, Location=location)))

    async with upstream(script) as origin:
        what = file(f"{origin.url}/d/x")
        assert (await source.stat(what)).size == 256
        assert await fetch(source, content(what, 256, etag('"e"')), 5, 9) == DATA[5:9]


@pytest.mark.parametrize(
    "location",
    ["http:///x", "http://[::1/", "http://a:b/", "http://a:99999/", "//", "http:x", "ht\xe9tp://x", "\\\\x\\y"],
)
async def test_redirect_to_invalid_url(source, file_at, location: str) -> None:
    """The error must be one of peerd's, whichever library parses the header."""

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(302, Location=location) if asked.target == "/x" else response(404))

    with pytest.raises((UpstreamUnavailable, UpstreamForbidden, ContentUnknown)):
        await source.stat(await file_at(script))


async def test_registry_token_is_not_sent_to_blob_store(open_source) -> None:
    async def storage(asked: Asked, wire: Wire) -> None:
        await wire.send(part(BLOB, asked, ETag=f'"{len(store.asked)}"'))

    registry = Registry(accepts={OWN})
    async with upstream(storage) as store, upstream(registry) as origin:
        registry.redirect = f"{store.url}/signed"
        source = await open_source(UpstreamConfig(registries={"example.local": origin.url}, allow=("127.0.0.1:*",)))
        location = blob("example.local", authorization=OWN)
        stat = await source.stat(location)
        assert stat.size == len(BLOB)
        what = content(location, stat.size, stat.validator)
        assert await fetch(source, what, 5, 9) == BLOB[5:9], "content with a digest may have any ETag"
        assert "if-range" not in store.asked[1].headers
        assert [asked.authorization for asked in store.asked] == [None, None]
        assert [asked.authorization for asked in origin.asked] == [OWN]


async def test_error_at_remembered_location_is_not_repeated(source: UpstreamSource) -> None:
    """The next range is requested at the remembered location.

    If that fails, the request is not repeated at the same URL.
    """
    busy = [response(503, Retry_After="1"), response(403)]

    async def script(asked: Asked, wire: Wire) -> None:
        await (wire.send(busy.pop(0)) if asked.headers["range"] == "bytes=100-199" and busy else honest(asked, wire))

    async with upstream(script) as store:
        what = content(file(f"{store.url}/x"), 256, etag('"e"'))
        assert await fetch(source, what, 0, 100) == DATA[:100]
        with pytest.raises(UpstreamDenied):
            await fetch(source, what, 100, 200)
        assert await fetch(source, what, 100, 200) == DATA[100:200]
        assert len(store.asked) == 4


async def test_each_client_sends_its_own_credential(source: UpstreamSource) -> None:
    async with upstream(honest) as store:
        for own in (OWN, "Bearer OTHER", None, OWN):
            await fetch(source, content(file(f"{store.url}/x", authorization=own), 256, etag('"e"')), 5, 9)
        assert [asked.authorization for asked in store.asked] == [OWN, "Bearer OTHER", None, OWN]


async def test_redirect_within_host_is_not_remembered(source, file_at) -> None:
    """The server may balance load by redirects to itself, so a retry must follow them again."""
    target = "/broken"

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.target == "/x":
            await wire.send(response(302, Location=target))
        elif asked.target == "/broken" and target != "/broken":
            wire.close()
        else:
            await honest(asked, wire)

    what = content(await file_at(script), 256, etag('"e"'))
    assert await fetch(source, what, 0, 100) == DATA[:100]
    target = "/well"
    assert await fetch(source, what, 100, 200) == DATA[100:200]
