"""After a request, no object of the upstream source contains the client's credential."""

import contextlib
from base64 import b64encode
from collections.abc import Iterator, Mapping

import pytest

from app.errors import PeerdError
from app.upstream.config import UpstreamConfig
from tests.support.origin import always
from tests.upstream.conversation import response, upstream
from tests.upstream.reading import content, fetch
from tests.upstream.registry import BLOB, Registry, TokenServer, blob, manifest

SECRET = "a-clients-secret"
BASIC = "Basic " + b64encode(f"me:{SECRET}".encode()).decode()
BUSY = response(429, Retry_After="100")


def reachable_texts(root: object) -> Iterator[str]:
    """All strings that can be reached from `root` through peerd's objects and collections."""
    seen, pending = {id(root)}, [root]
    while pending:
        current = pending.pop()
        children: list[object] = []
        if isinstance(current, str):
            yield current
        elif isinstance(current, bytes):
            yield current.decode("latin-1")
        elif isinstance(current, Mapping):
            children = [*current.keys(), *current.values()]
        elif isinstance(current, list | tuple | set | frozenset):
            children = list(current)
        elif type(current).__module__.startswith("app."):
            slots = [name for kind in type(current).__mro__ for name in getattr(kind, "__slots__", ())]
            children = [*getattr(current, "__dict__", {}).values(), *(getattr(current, name, None) for name in slots)]
        for child in children:
            if id(child) not in seen:
                seen.add(id(child))
                pending.append(child)


@pytest.mark.parametrize("authorization", [BASIC, f"Bearer {SECRET}"], ids=["Basic", "Bearer"])
@pytest.mark.parametrize("tokens", [True, False], ids=["with a token server", "without"])
async def test_client_credential_is_not_kept_after_request(open_source, authorization: str, *, tokens: bool) -> None:
    server, registry = TokenServer(accepts=authorization), Registry(accepts={authorization, "Bearer token-1"})
    async with upstream(server) as token_server, upstream(registry) as store, upstream(always(BUSY)) as busy_store:
        registry.challenge = f'Bearer realm="{token_server.url}/token"' if tokens else 'Basic realm="x"'
        names = {"open.test": store.port, "busy.test": busy_store.port}
        registries = {name: f"http://127.0.0.1:{port}" for name, port in names.items()}
        source = await open_source(UpstreamConfig(registries=registries, allow=("127.0.0.1:*",)))
        wanted = blob("open.test", authorization=authorization)
        assert await fetch(source, content(wanted, len(BLOB)), 5, 10) == BLOB[5:10]
        await source.manifest_stat(manifest("open.test", authorization=authorization))
        assert any("open.test" in text for text in reachable_texts(source)), "the search covers remembered data"
        if tokens:
            registry.accepts = {"Bearer token-1"}
        for registry_name in names:
            for accepts in ({"Bearer token-1"}, set()):
                registry.accepts = accepts
                for authorized in (authorization, "Bearer wrong"):
                    with contextlib.suppress(PeerdError):
                        await source.stat(blob(registry_name, "gone", authorized))
        registry.accepts = None
        with contextlib.suppress(PeerdError):
            await source.stat(blob("open.test", "other", authorization))
        assert not [text for text in reachable_texts(source) if SECRET in text or authorization in text]
