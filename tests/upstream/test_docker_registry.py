"""Requests to a real registry: Debian's package of distribution."""

import random
from pathlib import Path

import pytest

from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.content.source import ManifestStat
from app.errors import ContentUnknown, UpstreamDenied
from app.upstream.config import UpstreamConfig
from tests.support.oci import CONFIG, descriptor, document
from tests.support.registry import AUTHORIZATION, Registry
from tests.upstream.reading import content, fetch
from tests.upstream.registry import of_node, write_auths

pytestmark = pytest.mark.system

DATA = random.Random(3).randbytes(2 * 1024 * 1024 + 5)
MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
MISSING = Digest.of(b"nobody has pushed this")


def pushed_blob(registry: Registry, data: bytes = DATA, algorithm: str = "sha256") -> BlobInRegistry:
    return BlobInRegistry(
        "example.local",
        "test/app",
        Digest.parse(registry.push_blob("test/app", data, algorithm)),
        requester=Requester.NODE,
    )


def pushed_manifest(registry: Registry) -> bytes:
    """Push a manifest with a configuration and no layers as tag v1."""
    registry.push_blob("test/app", b"{}")
    body = document(config=descriptor(CONFIG, b"{}"), layers=[])
    registry.push_manifest("test/app", "v1", body, MEDIA_TYPE)
    return body


def configured(registry: Registry, auth_file: Path | None = None) -> UpstreamConfig:
    return UpstreamConfig(registries={"example.local": registry.url}, auth_file=auth_file)


def tag(reference: Digest | str = "v1", authorization: str | None = None) -> ManifestInRegistry:
    return ManifestInRegistry("example.local", "test/app", reference, authorization, requester=Requester.NODE)


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
async def test_blob_in_ranges_and_whole(open_source, registry: Registry, algorithm: str) -> None:
    location = pushed_blob(registry, algorithm=algorithm)
    source = await open_source(configured(registry))
    stat = await source.stat(location)
    assert (stat.size, stat.ranged) == (len(DATA), True)
    what = content(location, stat.size, stat.validator)
    for start, stop in [(0, 1), (5, 1024 * 1024), (len(DATA) - 1, len(DATA)), (0, len(DATA))]:
        assert await fetch(source, what, start, stop) == DATA[start:stop]


async def test_empty_blob(open_source, registry: Registry) -> None:
    source = await open_source(configured(registry))
    assert (await source.stat(pushed_blob(registry, b""))).size == 0


async def test_manifest_by_tag_and_by_digest(open_source, registry: Registry) -> None:
    body = pushed_manifest(registry)
    source = await open_source(configured(registry))
    assert await source.manifest_stat(tag()) == ManifestStat(Digest.of(body), MEDIA_TYPE, len(body))
    assert await source.manifest(tag()) == (body, MEDIA_TYPE)
    assert await source.manifest(tag(Digest.of(body))) == (body, MEDIA_TYPE)


async def test_missing_blob_and_tag(open_source, registry: Registry) -> None:
    source = await open_source(configured(registry))
    with pytest.raises(ContentUnknown):
        await source.stat(BlobInRegistry("example.local", "test/app", MISSING, requester=Requester.NODE))
    with pytest.raises(ContentUnknown):
        await source.manifest_stat(tag("v0"))
    with pytest.raises(ContentUnknown):
        await fetch(
            source, content(BlobInRegistry("example.local", "test/app", MISSING, requester=Requester.NODE), 10), 0, 5
        )


async def test_password_is_required(open_source, htpasswd_registry: Registry) -> None:
    location = pushed_blob(htpasswd_registry)
    source = await open_source(configured(htpasswd_registry))
    with pytest.raises(UpstreamDenied) as refusal:
        await source.stat(location)
    assert refusal.value.status == 401
    assert refusal.value.challenge is not None
    with pytest.raises(UpstreamDenied):
        await fetch(source, content(location, len(DATA)), 0, 5)


async def test_password_of_node(open_source, htpasswd_registry: Registry, tmp_path: Path) -> None:
    body = pushed_manifest(htpasswd_registry)
    location = of_node(pushed_blob(htpasswd_registry))
    auth_file = write_auths(tmp_path, {"http://example.local/v2/": {"username": "tester", "password": "secret"}})
    source = await open_source(configured(htpasswd_registry, auth_file))
    stat = await source.stat(location)
    assert await fetch(source, content(location, stat.size, stat.validator), 5, 99) == DATA[5:99]
    assert await source.manifest(of_node(tag())) == (body, MEDIA_TYPE)


async def test_password_of_client_is_not_used_for_others(open_source, htpasswd_registry: Registry) -> None:
    registry, digest = htpasswd_registry, pushed_blob(htpasswd_registry).digest
    source = await open_source(configured(registry))
    with_password = BlobInRegistry("example.local", "test/app", digest, AUTHORIZATION, requester=Requester.NODE)
    stat = await source.stat(with_password)
    assert await fetch(source, content(with_password, stat.size, stat.validator), 0, len(DATA)) == DATA
    with pytest.raises(UpstreamDenied):
        await source.stat(BlobInRegistry("example.local", "test/app", digest, requester=Requester.NODE))
    with pytest.raises(UpstreamDenied):
        await source.stat(
            BlobInRegistry("example.local", "test/app", digest, "Basic dGVzdGVyOndyb25n", requester=Requester.NODE)
        )
