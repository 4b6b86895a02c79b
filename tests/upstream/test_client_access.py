"""A request without `as_node` finds out what upstream would send to the client itself."""

from dataclasses import replace
from pathlib import Path

import pytest

from app.content.location import FileAtUrl, Login
from app.content.requester import Requester
from app.errors import UpstreamDenied
from tests.upstream.conversation import Asked, Wire, part, response, serving, upstream
from tests.upstream.registry import BLOB, MANIFEST, Registry, TokenServer, basic, blob, configured, manifest, of_node

NODE = basic("me")
CLIENT = basic("client", "secret")


async def test_credential_of_node_is_not_used(open_registry, auth: Path) -> None:
    source, store = await open_registry(Registry('Basic realm="x"', accepts={NODE}), auth)
    assert (await source.stat(of_node(blob("example.local")))).size == len(BLOB)
    count_before = len(store.asked)
    for authorization in (None, CLIENT, "Bearer made-up"):
        with pytest.raises(UpstreamDenied):
            await source.stat(blob("example.local", authorization=authorization))
        with pytest.raises(UpstreamDenied):
            await source.manifest_stat(manifest("example.local", "v1", authorization))
    assert NODE not in [asked.authorization for asked in store.asked[count_before:]]


async def test_token_of_node_is_not_used(with_tokens, auth: Path) -> None:
    source, store, _ = await with_tokens(TokenServer(accepts=NODE), Registry(accepts={"Bearer token-1"}), auth)
    assert (await source.stat(of_node(blob("example.local")))).size == len(BLOB)
    for authorization in (None, CLIENT, "Bearer made-up"):
        with pytest.raises(UpstreamDenied):
            await source.stat(blob("example.local", authorization=authorization))
    assert [asked.authorization for asked in store.asked].count("Bearer token-1") == 1


async def test_public_content_needs_no_credential(with_tokens, auth: Path) -> None:
    source, _, server = await with_tokens(TokenServer(), Registry(accepts={"Bearer token-1"}), auth)
    for _ in range(2):
        assert (await source.stat(blob("example.local"))).size == len(BLOB)
        assert (await source.manifest_stat(manifest("example.local"))).size == len(MANIFEST)
    assert [asked.authorization for asked in server.asked] == [None], "an anonymous token is remembered"


async def test_revoked_password_is_noticed(with_tokens) -> None:
    tokens, registry = TokenServer(accepts=CLIENT), Registry(accepts={f"Bearer token-{n}" for n in range(9)})
    source, _, server = await with_tokens(tokens, registry)
    first_of_pull = replace(blob("example.local", authorization=CLIENT), login=Login(is_new=True))
    for _ in range(2):
        assert (await source.stat(first_of_pull)).size == len(BLOB)
    assert [asked.authorization for asked in server.asked] == [CLIENT, CLIENT]
    tokens.accepts = None
    with pytest.raises(UpstreamDenied):
        await source.stat(first_of_pull)


async def test_remembered_redirect_is_not_used(open_source) -> None:
    """A signed URL from an earlier redirect does not prove that the registry still accepts the client."""

    registry = Registry('Basic realm="x"', accepts={CLIENT})
    async with upstream(serving(BLOB, ETag='"1"')) as blob_store, upstream(registry) as store:
        registry.redirect = f"{blob_store.url}/signed?sig=x"
        source = await open_source(configured(store.port))
        for _ in range(3):
            stat = await source.stat(blob("example.local", authorization=CLIENT))
            assert stat.size == len(BLOB)
        assert len(store.asked) == 3, "each request for the version starts at the registry"
        registry.accepts = set()
        with pytest.raises(UpstreamDenied):
            await source.stat(blob("example.local", authorization=CLIENT))


async def test_file_is_requested_with_credential_or_signature_of_client(open_source) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        is_allowed = asked.authorization == CLIENT or asked.target.endswith("sig=good")
        await wire.send(part(BLOB, asked, ETag='"1"') if is_allowed else response(403))

    async with upstream(script) as store:
        source = await open_source(configured(store.port))
        for query, authorization, is_accepted in (
            ("", CLIENT, True),
            ("?sig=good", None, True),
            ("?sig=bad", None, False),
            ("", None, False),
        ):
            location = FileAtUrl(f"{store.url}/file{query}", authorization=authorization, requester=Requester.NODE)
            if is_accepted:
                assert (await source.stat(location)).size == len(BLOB)
            else:
                with pytest.raises(UpstreamDenied):
                    await source.stat(location)
