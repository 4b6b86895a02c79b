import pytest

from app.content.digest import Digest
from app.content.location import ManifestInRegistry
from app.content.manifest_document import DOCUMENT_SIZE_MAX
from app.content.requester import Requester
from app.content.source import ManifestStat
from app.errors import BadRequest, ContentUnknown, SourceLied, UpstreamDenied, UpstreamForbidden, UpstreamUnavailable
from app.upstream.config import UpstreamConfig
from tests.support.origin import always
from tests.upstream.connecting import FakeDns
from tests.upstream.conversation import Asked, Wire, response, upstream
from tests.upstream.registry import MANIFEST, MEDIA_TYPE, Registry, blob, manifest

DIGEST = Digest.of(MANIFEST)


def configured(port: int, name: str = "example.local") -> UpstreamConfig:
    return UpstreamConfig(registries={name: f"http://127.0.0.1:{port}"})


async def test_manifest_requests(open_registry) -> None:
    source, store = await open_registry(Registry())
    assert await source.manifest(manifest("example.local")) == (MANIFEST, MEDIA_TYPE)
    assert await source.manifest(manifest("example.local", DIGEST)) == (MANIFEST, MEDIA_TYPE)
    assert await source.manifest_stat(manifest("example.local")) == ManifestStat(DIGEST, MEDIA_TYPE, len(MANIFEST))
    assert [(asked.method, asked.target) for asked in store.asked] == [
        ("GET", "/v2/test/app/manifests/v1"),
        ("GET", f"/v2/test/app/manifests/{DIGEST}"),
        ("HEAD", "/v2/test/app/manifests/v1"),
    ]


async def test_accepted_media_types_exclude_schema_1(open_registry) -> None:
    source, store = await open_registry(Registry())
    await source.manifest(manifest("example.local"))
    accepted = store.asked[0].headers["accept"].split(", ")
    assert {
        "application/vnd.oci.image.index.v1+json",
        "application/vnd.oci.image.manifest.v1+json",
        "application/vnd.docker.distribution.manifest.list.v2+json",
        "application/vnd.docker.distribution.manifest.v2+json",
    } < set(accepted)
    assert "v1+prettyjws" not in store.asked[0].headers["accept"]


@pytest.mark.parametrize(
    ("name", "repository", "path"),
    [
        ("docker.io", "alpine", "/v2/library/alpine/manifests/v1"),
        ("docker.io", "grafana/grafana", "/v2/grafana/grafana/manifests/v1"),
        ("example.local", "alpine", "/v2/alpine/manifests/v1"),
    ],
)
async def test_repository_paths(open_source, name: str, repository: str, path: str) -> None:
    async with upstream(Registry()) as store:
        source = await open_source(configured(store.port, name))
        await source.manifest(ManifestInRegistry(name, repository, "v1", requester=Requester.NODE))
        assert store.asked[0].target == path


HEAD_OK = {"Content_Type": MEDIA_TYPE, "Docker_Content_Digest": str(DIGEST)}


@pytest.mark.parametrize(
    "head",
    [
        pytest.param(response(405), id="HEAD is not allowed"),
        pytest.param(response(400), id="HEAD is not understood"),
        pytest.param(response(200, length=9, Content_Type=MEDIA_TYPE), id="no digest"),
        pytest.param(
            response(200, length=9, Content_Type=MEDIA_TYPE, Docker_Content_Digest="sha256:x"), id="invalid digest"
        ),
        pytest.param(response(200, framed=False, **HEAD_OK), id="no length"),
        pytest.param(response(200, length=0, **HEAD_OK), id="length 0"),
        pytest.param(response(200, length=9, Docker_Content_Digest=str(DIGEST)), id="no media type"),
        pytest.param(response(200, length=9, **HEAD_OK | {"Content_Type": "text/html"}), id="a login page"),
        pytest.param(response(200, length=9, **HEAD_OK | {"Content_Type": "text/plain"}), id="text/plain"),
        pytest.param(response(200, length=9, **HEAD_OK, Content_Encoding="gzip"), id="the length of encoded bytes"),
        pytest.param(response(200, length=DOCUMENT_SIZE_MAX + 1, **HEAD_OK), id="too long"),
    ],
)
async def test_get_replaces_incomplete_head(open_registry, head: bytes) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(
            head if asked.method == "HEAD" else response(200, MANIFEST, Content_Type=f"{MEDIA_TYPE}; charset=utf-8")
        )

    source, _ = await open_registry(script)
    found = await source.manifest_stat(manifest("example.local"))
    assert found == ManifestStat(DIGEST, MEDIA_TYPE, len(MANIFEST), MANIFEST)


async def test_sha512_digest_is_computed_without_head(open_registry) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(405) if asked.method == "HEAD" else response(200, MANIFEST, Content_Type=MEDIA_TYPE))

    digest = Digest.of(MANIFEST, "sha512")
    source, _ = await open_registry(script)
    assert (await source.manifest_stat(manifest("example.local", digest))).digest == digest


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        pytest.param(response(404, Content_Type="application/json"), ContentUnknown, id="404"),
        pytest.param(response(401), UpstreamDenied, id="401"),
        pytest.param(response(403), UpstreamDenied, id="403"),
        pytest.param(response(400), UpstreamDenied, id="400"),
        pytest.param(response(412), UpstreamDenied, id="412, as Harbor answers for vulnerable images"),
        pytest.param(response(408), UpstreamUnavailable, id="408"),
        pytest.param(response(500), UpstreamUnavailable, id="500"),
        pytest.param(response(200, b"", Content_Type=MEDIA_TYPE), SourceLied, id="no bytes"),
        pytest.param(response(200, b"<html>", Content_Type="text/html"), SourceLied, id="a login page"),
        pytest.param(response(200, b'{"errors":[]}', Content_Type=MEDIA_TYPE), SourceLied, id="an error document"),
        pytest.param(response(200, MANIFEST[:-1], Content_Type=MEDIA_TYPE), SourceLied, id="truncated"),
        pytest.param(
            response(200, MANIFEST, Docker_Content_Digest=str(Digest.of(b"x"))), SourceLied, id="wrong digest"
        ),
        pytest.param(response(200, MANIFEST, Content_Encoding="gzip"), SourceLied, id="encoded"),
        pytest.param(
            response(200, b"{}", length=DOCUMENT_SIZE_MAX + 1), SourceLied, id="too long, with Content-Length"
        ),
        pytest.param(
            response(
                200,
                b"%x\r\n" % (DOCUMENT_SIZE_MAX + 1) + b" " * (DOCUMENT_SIZE_MAX + 1) + b"\r\n0\r\n\r\n",
                framed=False,
                Transfer_Encoding="chunked",
            ),
            SourceLied,
            id="too long, chunked",
        ),
    ],
)
async def test_invalid_manifests(open_registry, answer: bytes, error: type[Exception]) -> None:
    source, _ = await open_registry(always(answer))
    with pytest.raises(error):
        await source.manifest(manifest("example.local"))


async def test_largest_manifest(open_registry) -> None:
    body = MANIFEST.ljust(DOCUMENT_SIZE_MAX)
    source, _ = await open_registry(always(response(200, body, Content_Type="x/y")))
    assert await source.manifest(manifest("example.local")) == (body, MEDIA_TYPE)


@pytest.mark.parametrize(("status", "methods"), [(401, ["HEAD"]), (403, ["HEAD"]), (404, ["HEAD", "GET"])])
async def test_requests_for_missing_tag(open_registry, status: int, methods: list[str]) -> None:
    source, store = await open_registry(always(response(status, Content_Type="application/json")))
    with pytest.raises((ContentUnknown, UpstreamDenied)):
        await source.manifest_stat(manifest("example.local"))
    assert [asked.method for asked in store.asked] == methods


async def test_other_port_of_named_host_is_forbidden(open_source) -> None:
    async with upstream(Registry()) as store, upstream(Registry()) as other:
        source = await open_source(configured(store.port))
        await source.stat(blob("example.local"))
        with pytest.raises(UpstreamForbidden):
            await source.stat(blob(f"127.0.0.1:{other.port}"))
        assert other.connections == 0


async def test_registry_outside_hosts_option_is_not_resolved(open_source) -> None:
    dns = FakeDns([])
    refused: list[str] = []
    source = await open_source(UpstreamConfig(hosts=("ghcr.io",)), resolve=dns, on_refused=refused.append)
    with pytest.raises(UpstreamForbidden):
        await source.manifest(manifest("quay.io"))
    with pytest.raises(UpstreamForbidden):
        await source.stat(blob("quay.io"))
    assert dns.asked == []
    assert refused == ["host", "host"]


async def test_invalid_registry_name(open_source) -> None:
    with pytest.raises(BadRequest):
        await (await open_source()).stat(blob("a/b"))
