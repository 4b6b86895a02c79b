"""Which 403 or 404 is a registry's own, and which comes from a firewall, a CDN or an ingress."""

from collections.abc import Awaitable

import pytest

from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.errors import ContentUnknown, LoginDenied, UpstreamBlocked, UpstreamDenied, UpstreamDown
from tests.support.origin import always
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import DIGEST, Registry, basic, blob, configured, manifest, of_node

NAME, SECRET = "example.local", basic("pod")
BARE, PAGE = response(403), response(403, Content_Type="text/html; charset=UTF-8")
DOCUMENT = response(403, Content_Type="application/json; charset=utf-8")
OF_REGISTRY = response(403, Content_Type="text/html", Docker_Distribution_Api_Version="registry/2.0")


async def refusal_of(request: Awaitable[object]) -> UpstreamDenied:
    with pytest.raises(UpstreamDenied) as refusal:
        await request
    return refusal.value


@pytest.mark.parametrize(
    ("of_image", "of_root", "authorization", "expected"),
    [
        pytest.param(PAGE, PAGE, None, UpstreamBlocked, id="a firewall's page"),
        pytest.param(BARE, BARE, None, UpstreamBlocked, id="a firewall without a page"),
        pytest.param(PAGE, PAGE, SECRET, UpstreamBlocked, id="a firewall ignores the password"),
        pytest.param(BARE, BARE, SECRET, UpstreamDenied, id="a server that never challenges"),
        pytest.param(PAGE, response(200), None, UpstreamDenied, id="a private repository behind nginx"),
        pytest.param(PAGE, response(401), SECRET, UpstreamDenied, id="a revoked user behind nginx"),
        pytest.param(PAGE, response(503), None, UpstreamDenied, id="no evidence"),
        pytest.param(DOCUMENT, PAGE, None, UpstreamDenied, id="an error document"),
        pytest.param(OF_REGISTRY, PAGE, None, UpstreamDenied, id="a registry's header"),
    ],
)
async def test_403_at_the_registry(open_registry, of_image, of_root, authorization, expected: type) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(of_root if asked.target == "/v2/" else of_image)

    source, server = await open_registry(script)
    url = FileAtUrl(f"{server.url}/v2/test/app/blobs/{DIGEST}", DIGEST, authorization, requester=Requester.NODE)
    refusals = [
        await refusal_of(source.manifest_stat(manifest(NAME, authorization=authorization))),
        await refusal_of(source.stat(blob(NAME, authorization=authorization))),
        await refusal_of(source.stat(url)),
    ]
    assert [(type(one), one.status) for one in refusals] == [(expected, 403)] * 3
    assert not any(one.authorization for one in server.asked if one.target == "/v2/")


@pytest.mark.parametrize(
    ("path", "of_store", "expected"),
    [
        (f"/{DIGEST.hex}/data", PAGE, UpstreamBlocked),
        ("/layer?X-Amz-Signature=1", BARE, UpstreamBlocked),
        (f"/{DIGEST.hex}/data", DOCUMENT, UpstreamDenied),
        (f"/{DIGEST.hex}/data", response(403, Content_Type="application/problem+json"), UpstreamDenied),
        (f"/login?next=/v2/test/app/blobs/{DIGEST}", PAGE, UpstreamDenied),
    ],
)
async def test_403_after_a_redirect(serve, open_source, path: str, of_store: bytes, expected: type) -> None:
    store = await serve(always(of_store))
    registry = await serve(Registry("Basic", {SECRET}, redirect=store.url + path))
    source = await open_source(configured(registry.port))
    assert type(await refusal_of(source.stat(blob(NAME, authorization=SECRET)))) is expected


@pytest.mark.parametrize("path", ["/layer?Signature=1", f"/v2/test/app/blobs/{DIGEST}?Signature=1", "/file"])
async def test_url_that_its_own_store_refuses_stays_refused(serve, source, path: str) -> None:
    store = await serve(always(PAGE))
    url = FileAtUrl(store.url + path, DIGEST, requester=Requester.NODE)
    assert type(await refusal_of(source.stat(url))) is UpstreamDenied


@pytest.mark.parametrize(
    ("of_login", "without_scope", "has_password", "expected"),
    [
        pytest.param(PAGE, PAGE, False, UpstreamBlocked, id="a firewall"),
        pytest.param(PAGE, PAGE, True, UpstreamBlocked, id="a firewall ignores the password"),
        pytest.param(PAGE, response(200), False, LoginDenied, id="a private repository"),
        pytest.param(DOCUMENT, DOCUMENT, False, LoginDenied, id="as ghcr.io"),
    ],
)
async def test_403_at_the_token_server(with_tokens, auth, of_login, without_scope, has_password, expected) -> None:
    async def tokens(asked: Asked, wire: Wire) -> None:
        await wire.send(of_login if "scope=" in asked.target else without_scope)

    registry = Registry(accepts=set())
    source, _, _ = await with_tokens(tokens, registry, auth if has_password else None)
    refusal = await refusal_of(source.stat(of_node(blob(NAME))))
    assert (type(refusal), refusal.challenge) == (expected, registry.challenge)


@pytest.mark.parametrize(
    ("of_image", "of_root", "expected"),
    [
        pytest.param(response(404), response(404), UpstreamDown, id="an ingress without its registry"),
        pytest.param(response(404), response(200), ContentUnknown, id="a registry behind nginx"),
        pytest.param(response(404), response(401), ContentUnknown, id="a private one"),
        pytest.param(response(404, Content_Type="application/json"), response(404), ContentUnknown, id="a document"),
    ],
)
async def test_404_at_the_registry(open_registry, of_image: bytes, of_root: bytes, expected: type[Exception]) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(of_root if asked.target == "/v2/" else of_image)

    source, _ = await open_registry(script)
    with pytest.raises(expected):
        await source.manifest_stat(manifest(NAME))
