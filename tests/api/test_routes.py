"""Each request calls its handler with the right arguments, and no other one."""

import asyncio
from typing import Any

import pytest
from httpx import AsyncClient
from starlette.responses import JSONResponse

from app.api.models import MemberList, NodeCount, Preheat, PreheatRequest, Status

DIGEST = "sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90"
NO_CONDITIONS = {"if_none_match": None, "if_match": None, "authorization": None}
NO_RANGE = {"range_": None, "if_range": None}
FILE = {**NO_RANGE, **NO_CONDITIONS, "if_modified_since": None}
HUB_FILE = {**NO_RANGE, **NO_CONDITIONS}


def manifest(name: str, reference: str, ns: str | None = None) -> dict[str, Any]:
    return {
        "name": name,
        "reference": reference,
        "ns": ns,
        "oci_namespace": None,
        "accept": "text/html",
        "cache_control": None,
        **NO_CONDITIONS,
    }


def blob(name: str, digest: str, ns: str | None = None) -> dict[str, Any]:
    return {"name": name, "digest": digest, "ns": ns, "oci_namespace": None, **NO_RANGE, **NO_CONDITIONS}


LIST = {"ns": None, "oci_namespace": None, "authorization": None}
READS = [
    ("/v2", "mirror.get_version", {}),
    ("/v2/", "mirror.get_version", {}),
    ("/v2/app/manifests/v1", "mirror.get_manifest", manifest("app", "v1")),
    ("/v2/library/app/manifests/v1?ns=docker.io", "mirror.get_manifest", manifest("library/app", "v1", "docker.io")),
    (f"/v2/a/b/c/manifests/{DIGEST}", "mirror.get_manifest", manifest("a/b/c", DIGEST)),
    ("/v2/manifests/manifests/manifests/v1", "mirror.get_manifest", manifest("manifests/manifests", "v1")),
    ("/v2/library%2Fapp/manifests/v1", "mirror.get_manifest", manifest("library/app", "v1")),
    (f"/v2/library/app/blobs/{DIGEST}", "mirror.get_blob", blob("library/app", DIGEST)),
    (f"/v2/library/app/blobs/{DIGEST}?ns=", "mirror.get_blob", blob("library/app", DIGEST, "")),
    (f"/v2/app/blobs/{DIGEST}?ns=a&ns=b", "mirror.get_blob", blob("app", DIGEST, "b")),
    ("/v2/app/blobs/sha256:xyz", "mirror.get_blob", blob("app", "sha256:xyz")),
    ("/v2/app/blobs/%00", "mirror.get_blob", blob("app", "\0")),
    (f"/v2//blobs/{DIGEST}", "mirror.get_blob", blob("", DIGEST)),
    (f"/v2/blobs/{DIGEST}", "unsupported.refuse_unknown", {}),
    ("/v2/_catalog", "unsupported.refuse_unknown", {}),
    ("/v2/library/app/tags/list?n=x", "mirror.list_tags", {"name": "library/app", **LIST}),
    (f"/v2/a/tags/referrers/{DIGEST}", "mirror.list_referrers", {"name": "a/tags", "digest": DIGEST, **LIST}),
    ("/v2/app/blobs/", "unsupported.refuse_unknown", {}),
    ("/v2/app/blobs/uploads/x", "unsupported.refuse_unknown", {}),
    ("/blobs/https://host/a//b?c=d", "files.get_file", FILE),
    ("/blobs/https%3A%2F%2Fhost%2Fa", "files.get_file", FILE),
    ("/blobs/", "files.get_file", FILE),
    ("/hf/org/model/resolve/main/a%20b.json", "hub.ask_hub", HUB_FILE),
    ("/hf/api/models/org/model/tree/main?recursive=true", "hub.ask_hub", HUB_FILE),
    ("/healthz", "operations.get_health", {}),
    ("/readyz", "operations.get_readiness", {}),
    ("/", "page.get_page", {}),
    ("/page/page.css", "page.get_page_asset", {"file": "page.css"}),
    ("/metrics/prometheus", "operations.get_metrics", {"accept": "text/html"}),
    ("/api/v1/status", "operations.get_status", {}),
    ("/api/v1/members", "operations.list_members", {}),
    ("/api/v1/findings", "operations.get_findings", {}),
    ("/api/v1/savings", "operations.get_savings", {}),
    ("/api/v1/contents", "operations.list_contents", {"limit": 100, "after": None}),
    ("/api/v1/contents?limit=7&after=url:ff", "operations.list_contents", {"limit": 7, "after": "url:ff"}),
    (
        "/api/v1/items",
        "operations.list_items",
        {"all_nodes": False, "image": None, "search": None, "x_peerd_key_proof": None, "limit": 1000},
    ),
    (
        "/api/v1/pulls?image=app",
        "operations.list_pulls",
        {"all_nodes": False, "image": "app", "x_peerd_key_proof": None, "limit": 100},
    ),
    ("/api/v1/goals?reference=app:1", "operations.list_goals", {"reference": "app:1", "x_peerd_key_proof": None}),
    ("/api/v1/transfers", "operations.list_transfers", {}),
    ("/api/v1/history", "operations.get_history", {}),
    ("/api/v1/images", "operations.list_images", {}),
    ("/api/v1/events", "operations.stream_events", {}),
    ("/api/v1/preheat/01JW", "operations.get_preheat", {"id_": "01JW"}),
]

PURGES = [
    (f"/api/v1/contents/{DIGEST}", {"key": DIGEST, "all_nodes": False}),
    (f"/api/v1/contents/{DIGEST}@docker.io?all_nodes=true", {"key": f"{DIGEST}@docker.io", "all_nodes": True}),
    ("/api/v1/contents/docker.io%2Flibrary%2Fapp%3Av1", {"key": "docker.io/library/app:v1", "all_nodes": False}),
    ("/api/v1/contents/docker.io/library/app:v1", {"key": "docker.io/library/app:v1", "all_nodes": False}),
    (
        "/api/v1/contents/https%3A%2F%2Fhost%2Fa%252Fb%3Fc%3Dd%26e?all_nodes=true",
        {"key": "https://host/a%2Fb?c=d&e", "all_nodes": True},
    ),
]


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("row", READS, ids=[row[0] for row in READS])
async def test_get_and_head_call_the_same_handler(
    node: AsyncClient, handlers: Any, method: str, row: tuple[str, str, Any]
) -> None:
    path, handler, arguments = row
    assert (await node.request(method, path)).status_code == 200
    assert [(c.handler, c.request.method, c.arguments) for c in handlers.calls] == [(handler, method, arguments)]


@pytest.mark.parametrize(("path", "arguments"), PURGES, ids=[row[0] for row in PURGES])
async def test_purge_accepts_keys_images_and_urls(
    node: AsyncClient, handlers: Any, path: str, arguments: dict[str, Any]
) -> None:
    assert (await node.delete(path)).status_code == 200
    assert (handlers.last.handler, handlers.last.arguments) == (
        "operations.purge_content",
        arguments | {"x_peerd_key_proof": None},
    )


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE"])
@pytest.mark.parametrize(
    "path",
    ["/v2", "/v2/", "/v2/app/blobs/uploads/", "/v2/library/app/manifests/v1", f"/v2/app/blobs/{DIGEST}", "/v2/_x"],
)
async def test_writes_under_v2_are_refused(node: AsyncClient, handlers: Any, method: str, path: str) -> None:
    await node.request(method, path, content=b"{")
    assert [(call.handler, call.request.method) for call in handlers.calls] == [("unsupported.refuse_write", method)]


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("OPTIONS", "/v2/app/manifests/v1", {"GET", "HEAD"}),
        ("TRACE", f"/v2/app/blobs/{DIGEST}", {"GET", "HEAD"}),
        ("POST", "/blobs/https://host/a", {"GET", "HEAD"}),
        ("PUT", "/healthz", {"GET", "HEAD"}),
        ("POST", "/api/v1/status", {"GET", "HEAD"}),
        ("GET", "/api/v1/preheat", {"POST"}),
        ("GET", f"/api/v1/contents/{DIGEST}", {"DELETE"}),
        ("POST", "/docs", {"GET", "HEAD"}),
    ],
)
async def test_unsupported_method_is_405_with_allow(
    node: AsyncClient, handlers: Any, method: str, path: str, allowed: set[str]
) -> None:
    answer = await node.request(method, path)
    assert answer.status_code == 405
    assert set(answer.headers["allow"].split(", ")) == allowed
    assert handlers.calls == []


@pytest.mark.parametrize("path", ["/v1/", "/v2x", "/blobs", "/api/v1", "/api/v2/status", "/healthz/", "/favicon.ico"])
async def test_unknown_route_is_404(node: AsyncClient, handlers: Any, path: str) -> None:
    assert (await node.get(path)).status_code == 404
    assert handlers.calls == []


@pytest.mark.parametrize("path", [f"/v2/app/blobs/{DIGEST}", "/blobs/https://host/a"])
async def test_headers_are_passed_unchanged(node: AsyncClient, handlers: Any, path: str) -> None:
    values = {
        "range_": "bytes=5-1,,x",
        "if_range": '"v1"',
        "if_none_match": '"v1", W/"v2"',
        "if_match": "*",
        "authorization": "Bearer t",
    }
    headers = {name.strip("_").replace("_", "-"): value for name, value in values.items()}
    assert (await node.get(path, headers=headers)).status_code == 200
    assert values.items() <= handlers.last.arguments.items()


async def test_registry_from_a_header(node: AsyncClient, handlers: Any) -> None:
    await node.get(f"/v2/app/blobs/{DIGEST}", headers={"OCI-Namespace": "ghcr.io"})
    assert handlers.last.arguments["oci_namespace"] == "ghcr.io"


@pytest.mark.parametrize(
    "target",
    [
        b"/blobs/https://host//a/%2B%2f?se=2030&sig=a%2Fb+c=&x",
        b"/blobs/http://host/../a/./b?",
        b"/blobs/https%3A%2F%2Fhost%2Fa%3Fb%3Dc",
        b"/blobs/http:/host/a",
    ],
)
async def test_url_arrives_unchanged_through_a_real_server(served: Any, handlers: Any, target: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    writer.write(b"GET " + target + b" HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
    answer = await reader.read()
    writer.close()
    await writer.wait_closed()
    assert answer.startswith(b"HTTP/1.1 200 ")
    scope = handlers.last.request.scope
    path, _, query = target.partition(b"?")
    assert (scope["raw_path"], scope["query_string"]) == (path, query)


async def test_model_is_sent_as_the_described_document(
    node: AsyncClient, handlers: Any, document: dict[str, Any]
) -> None:
    response = document["paths"]["/api/v1/status"]["get"]["responses"]["200"]
    example = response["content"]["application/json"]["example"]
    handlers.answers["operations.get_status"] = Status.model_validate(example)
    answer = await node.get("/api/v1/status")
    assert answer.json() == example


async def test_empty_list(node: AsyncClient, handlers: Any) -> None:
    handlers.answers["operations.list_members"] = MemberList(members=[], not_joined=[])
    assert (await node.get("/api/v1/members")).json() == {"members": [], "not_joined": []}


async def test_started_preheat_is_202(node: AsyncClient, handlers: Any, document: dict[str, Any]) -> None:
    response = document["paths"]["/api/v1/preheat"]["post"]["responses"]["202"]
    example = response["content"]["application/json"]["example"]
    handlers.answers["operations.start_preheat"] = Preheat.model_validate(example)
    answer = await node.post("/api/v1/preheat", json={"references": ["docker.io/library/app:v1"], "nodes": 3})
    assert (answer.status_code, answer.json()) == (202, example)
    expected = PreheatRequest(references=["docker.io/library/app:v1"], nodes=NodeCount(3))
    assert handlers.last.arguments == {"body": expected, "x_hub_authorization": None}


async def test_preheat_defaults_to_all_nodes(node: AsyncClient, handlers: Any) -> None:
    await node.post("/api/v1/preheat", json={"references": ["docker.io/library/app:v1"]})
    assert handlers.last.arguments["body"].nodes == "all"


async def test_handler_may_return_a_response_instead_of_a_model(node: AsyncClient, handlers: Any) -> None:
    handlers.answers["operations.start_preheat"] = JSONResponse({}, 503, headers={"Retry-After": "5"})
    answer = await node.post("/api/v1/preheat", json={"references": ["a"]})
    assert (answer.status_code, answer.headers["retry-after"]) == (503, "5")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "/api/v1/contents?limit=0", None),
        ("GET", "/api/v1/contents?limit=1001", None),
        ("GET", "/api/v1/contents?limit=many", None),
        ("DELETE", f"/api/v1/contents/{DIGEST}?all_nodes=perhaps", None),
        ("POST", "/api/v1/preheat", {}),
        ("POST", "/api/v1/preheat", {"references": []}),
        ("POST", "/api/v1/preheat", {"references": ["a"] * 101}),
        ("POST", "/api/v1/preheat", {"references": ["a"], "nodes": 0}),
        ("POST", "/api/v1/preheat", {"references": ["a"], "nodes": "some"}),
        ("POST", "/api/v1/preheat", {"references": ["a"], "node": 1}),
    ],
)
async def test_invalid_requests_call_no_handler(
    node: AsyncClient, handlers: Any, method: str, path: str, body: Any
) -> None:
    assert (await node.request(method, path, json=body)).status_code == 422
    assert handlers.calls == []


async def test_other_sites_cannot_start_a_preheat(node: AsyncClient, handlers: Any) -> None:
    """Browsers send plain text to any site, but JSON only with the site's permission (CORS)."""
    answer = await node.post(
        "/api/v1/preheat", content=b'{"references": ["a"]}', headers={"Content-Type": "text/plain"}
    )
    assert answer.status_code == 422
    assert handlers.calls == []
