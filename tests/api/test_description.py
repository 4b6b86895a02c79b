"""openapi/peerd.yaml is valid and complete, and its examples match the schemas."""

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator  # type: ignore[import-untyped]
from openapi_spec_validator import OpenAPIV31SpecValidator
from pydantic import BaseModel, TypeAdapter
from referencing import Registry, Resource
from referencing.jsonschema import DRAFT202012

from app.api import models
from tests.support import yaml_texts

DOCUMENT: dict[str, Any] = yaml_texts.parse((Path(__file__).parents[2] / "openapi" / "peerd.yaml").read_text())
METHODS = {"get", "head", "post", "put", "patch", "delete"}

READ = {"get", "head"}
WRITE = {"post", "put", "patch", "delete"}
ROUTES = {
    "/v2/": READ,
    "/v2/token": READ | {"post"},
    "/v2": READ | WRITE,
    "/v2/{name}/manifests/{reference}": READ,
    "/v2/{name}/blobs/{digest}": READ,
    "/v2/{name}/referrers/{digest}": READ,
    "/v2/{name}/tags/list": READ,
    "/v2/{path}": READ | WRITE,
    "/blobs/{url}": READ,
    "/hf/{target}": READ | {"post"},
    "/healthz": READ,
    "/readyz": READ,
    "/metrics/prometheus": {"get"},
    "/docs": {"get"},
    "/docs/": {"get"},
    "/docs/assets/{file}": {"get"},
    "/openapi.json": {"get"},
    "/": {"get"},
    "/page/{file}": {"get"},
    "/api/v1/status": {"get"},
    "/api/v1/members": {"get"},
    "/api/v1/savings": {"get"},
    "/api/v1/findings": {"get"},
    "/api/v1/items": {"get"},
    "/api/v1/pulls": {"get"},
    "/api/v1/goals": {"get"},
    "/api/v1/contents": {"get"},
    "/api/v1/contents/{key}": {"delete"},
    "/api/v1/transfers": {"get"},
    "/api/v1/history": {"get"},
    "/api/v1/images": {"get"},
    "/api/v1/events": {"get"},
    "/api/v1/preheat": {"post"},
    "/api/v1/drill/check": {"post"},
    "/api/v1/drill/simulation": {"post"},
    "/api/v1/drill/authorized": {"post"},
    "/api/v1/preheat/{id}": {"get"},
}

# Headers that a response must describe.
HEADERS = [
    ("get_blob", "200", {"Accept-Ranges", "Docker-Content-Digest", "ETag", "Cache-Status", "OCI-Namespace"}),
    ("head_blob", "200", {"Accept-Ranges", "Docker-Content-Digest", "ETag", "Content-Length"}),
    ("get_blob", "206", {"Content-Range", "Accept-Ranges", "Docker-Content-Digest", "ETag", "Cache-Status"}),
    ("get_blob", "416", {"Content-Range"}),
    ("get_manifest", "200", {"Docker-Content-Digest", "Content-Length", "Cache-Status", "OCI-Namespace"}),
    ("head_manifest", "200", {"Docker-Content-Digest", "Content-Length"}),
    ("get_version", "200", {"Docker-Distribution-Api-Version"}),
    ("get_file", "200", {"Accept-Ranges", "ETag", "Cache-Status"}),
    ("get_file", "206", {"Content-Range", "Accept-Ranges", "ETag", "Cache-Status"}),
    ("get_file", "401", {"WWW-Authenticate"}),
    ("get_file", "416", {"Content-Range"}),
    ("get_file", "503", {"Retry-After"}),
    ("get_from_hub", "200", {"ETag", "X-Repo-Commit", "X-Linked-Etag", "X-Linked-Size", "Link"}),
    ("get_from_hub", "403", {"X-Error-Code", "X-Error-Message"}),
    ("put_upload", "405", {"Allow"}),
    ("start_preheat", "202", {"Location"}),
]

# Parameters that an operation must describe.
PARAMETERS = [
    ("get_manifest", {"ns", "OCI-Namespace", "Accept", "If-None-Match", "If-Match", "Authorization"}),
    ("get_blob", {"ns", "OCI-Namespace", "Range", "If-Range", "If-None-Match", "If-Match", "Authorization"}),
    ("get_file", {"Range", "If-Range", "If-None-Match", "If-Match", "If-Unmodified-Since", "Authorization"}),
    ("get_from_hub", {"Range", "If-Range", "If-None-Match", "If-Match", "Authorization"}),
]


def resolved(value: dict[str, Any]) -> dict[str, Any]:
    """Resolve a reference to a component; other values are returned unchanged."""
    if "$ref" not in value:
        return value
    found: Any = DOCUMENT
    for part in value["$ref"].removeprefix("#/").split("/"):
        found = found[part]
    assert isinstance(found, dict)
    return found


def operations() -> Iterator[tuple[str, str, dict[str, Any]]]:
    for path, item in DOCUMENT["paths"].items():
        yield from ((path, method, operation) for method, operation in item.items() if method in METHODS)


def responses() -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield operation ID, status and response of all operations."""
    for _, _, operation in operations():
        for status, response in operation["responses"].items():
            yield operation["operationId"], status, resolved(response)


def parameters(path: str, operation: dict[str, Any]) -> list[dict[str, Any]]:
    return [resolved(p) for p in (*DOCUMENT["paths"][path].get("parameters", ()), *operation.get("parameters", ()))]


def operation_named(name: str) -> tuple[str, dict[str, Any]]:
    return next((path, operation) for path, _, operation in operations() if operation["operationId"] == name)


def examples(holder: dict[str, Any]) -> list[Any]:
    """The examples of a parameter, header or media type."""
    if "example" in holder:
        return [holder["example"]]
    return [resolved(example)["value"] for example in holder.get("examples", {}).values()]


def validator(schema: dict[str, Any]) -> Draft202012Validator:
    resource = Resource.from_contents(DOCUMENT, default_specification=DRAFT202012)
    registry: Registry[Any] = Registry().with_resource("urn:peerd", resource)
    rebased = json.loads(json.dumps(schema).replace('"#/components/', '"urn:peerd#/components/'))
    return Draft202012Validator(rebased, registry=registry, format_checker=Draft202012Validator.FORMAT_CHECKER)


def ids(values: Any) -> list[str]:
    return ["-".join(str(part) for part in value[:2]) for value in values]


def test_description_is_valid_openapi_3_1() -> None:
    assert DOCUMENT["openapi"].startswith("3.1.")
    assert [error.message for error in OpenAPIV31SpecValidator(DOCUMENT).iter_errors()] == []


def test_routes() -> None:
    assert {path: item.keys() & METHODS for path, item in DOCUMENT["paths"].items()} == ROUTES


def test_operations_have_id_summary_and_tag() -> None:
    names = [operation["operationId"] for _, _, operation in operations()]
    assert len(set(names)) == len(names)
    tags = {tag["name"] for tag in DOCUMENT["tags"]}
    for _, _, operation in operations():
        assert operation["summary"], operation
        assert len(operation["tags"]) == 1, operation
        assert set(operation["tags"]) <= tags, operation


@pytest.mark.parametrize(("name", "expected"), PARAMETERS)
def test_parameters_are_described(name: str, expected: set[str]) -> None:
    assert expected <= {parameter["name"] for parameter in parameters(*operation_named(name))}


def test_all_operations_have_correlation_id_and_node_headers() -> None:
    for path, _, operation in operations():
        assert "X-MS-Peerd-CorrelationId" in {p["name"] for p in parameters(path, operation)}, operation["operationId"]
    for name, status, response in responses():
        assert {"X-MS-Peerd-Node", "X-MS-Peerd-CorrelationId"} <= response["headers"].keys(), (name, status)


@pytest.mark.parametrize(("name", "status", "expected"), HEADERS, ids=ids(HEADERS))
def test_response_headers_are_described(name: str, status: str, expected: set[str]) -> None:
    response = resolved(operation_named(name)[1]["responses"][status])
    assert expected <= response["headers"].keys()


def test_parameters_and_headers_have_valid_examples() -> None:
    holders = [(p["name"], p) for path, _, operation in operations() for p in parameters(path, operation)]
    holders += [(h, resolved(header)) for _, _, r in responses() for h, header in r["headers"].items()]
    for name, holder in holders:
        assert examples(holder), name
        for example in examples(holder):
            validator(holder["schema"]).validate(example)


BODIES = [
    (name, status, media_type, holder)
    for name, status, response in responses()
    for media_type, holder in response.get("content", {}).items()
]


@pytest.mark.parametrize(("name", "status", "media_type", "holder"), BODIES, ids=ids(BODIES))
def test_response_bodies_have_valid_examples(name: str, status: str, media_type: str, holder: Any) -> None:
    assert examples(holder)
    for example in examples(holder):
        validator(holder["schema"]).validate(example)
        json.dumps(example)  # Fails if YAML has parsed a text as a date.


def test_request_bodies_have_valid_examples() -> None:
    bodies = [operation["requestBody"]["content"] for _, _, operation in operations() if "requestBody" in operation]
    assert bodies
    for content in bodies:
        for holder in content.values():
            assert examples(holder)
            for example in examples(holder):
                validator(holder["schema"]).validate(example)


def test_responses_with_a_body_describe_it() -> None:
    for path, method, operation in operations():
        for status, response in operation["responses"].items():
            has_no_body = status in ("304", "307") or path in {"/v2", "/v2/"} or (method == "head" and status == "200")
            if not has_no_body:
                assert resolved(response)["content"], (operation["operationId"], status)


def test_error_formats() -> None:
    seen, hub_error = 0, {"$ref": "#/components/schemas/HubError"}
    for path, _, operation in operations():
        mirrored = path == "/v2" or path.startswith("/v2/")
        media_type, schema = ("application/json", "OciErrors") if mirrored else ("application/problem+json", "Problem")
        for status, response in operation["responses"].items():
            if status >= "400":
                seen += 1
                content = resolved(response)["content"]
                if path == "/hf/{target}" and content.get("application/json", {}).get("schema") == hub_error:
                    continue  # The format of hubs.
                assert list(content) == [media_type], (operation["operationId"], status)
                assert content[media_type]["schema"] == {"$ref": f"#/components/schemas/{schema}"}
                for example in examples(content[media_type]):
                    assert mirrored or example["status"] == int(status), (operation["operationId"], status)
    assert seen


def test_containerd_repeats_only_requests_for_blobs() -> None:
    for path, _, operation in operations():
        if path.startswith("/v2") and not path.endswith(("/referrers/{digest}", "/tags/list")):
            repeated = {"408", "429", "503"} & operation["responses"].keys()
            assert repeated == ({"408"} if operation["operationId"] in ("get_blob", "head_blob") else set())


def test_operations_that_only_refuse_come_last() -> None:
    last = DOCUMENT["tags"][-1]["name"]
    for _, _, operation in operations():
        assert (min(operation["responses"]) >= "400") == (operation["tags"] == [last]), operation["operationId"]


def test_statuses_of_files() -> None:
    _, operation = operation_named("get_file")
    statuses = {"200", "206", "304", "307", "400", "401", "403", "404", "412", "416", "500", "502", "503"}
    assert operation["responses"].keys() == statuses


def test_head_has_the_statuses_of_get_without_ranges() -> None:
    for path, item in DOCUMENT["paths"].items():
        if item.keys() >= READ:
            assert item["get"]["responses"].keys() - {"206", "416"} == item["head"]["responses"].keys(), path


def test_example_blob_matches_its_digest() -> None:
    _, operation = operation_named("get_blob")
    whole = operation["responses"]["200"]["content"]["application/octet-stream"]["example"].encode()
    digest = DOCUMENT["components"]["headers"]["ContentDigest"]["example"]
    assert digest == f"sha256:{hashlib.sha256(whole).hexdigest()}"
    assert DOCUMENT["components"]["headers"]["ContentLength"]["example"] == len(whole)
    part = operation["responses"]["206"]["content"]["application/octet-stream"]["example"].encode()
    assert DOCUMENT["components"]["headers"]["ContentRange"]["example"] == f"bytes 0-{len(part) - 1}/{len(whole)}"
    assert whole.startswith(part)


def test_example_index_refers_to_the_example_manifest() -> None:
    content = operation_named("get_manifest")[1]["responses"]["200"]["content"]
    manifest = json.dumps(content["application/vnd.oci.image.manifest.v1+json"]["example"], separators=(",", ":"))
    (entry,) = content["application/vnd.oci.image.index.v1+json"]["example"]["manifests"]
    assert entry["digest"] == f"sha256:{hashlib.sha256(manifest.encode()).hexdigest()}"
    assert entry["size"] == len(manifest)


def test_example_of_saved_bytes_is_correct() -> None:
    status = operation_named("get_status")[1]["responses"]["200"]["content"]["application/json"]["example"]
    moved = status["bytes"]
    assert status["saved_upstream_bytes"] == sum(moved["served"].values()) - moved["received"]["upstream"]


def test_example_events_are_valid() -> None:
    content = operation_named("stream_events")[1]["responses"]["200"]["content"]["text/event-stream"]
    events = []
    for block in content["example"].split("\n\n"):
        fields = dict(line.split(": ", 1) for line in block.splitlines() if not line.startswith(":"))
        if "event" in fields:
            events.append({"event": fields["event"], "data": json.loads(fields["data"])})
    assert events
    for event in events:
        validator(content["x-item-schema"]).validate(event)
        assert TypeAdapter(models.Event).validate_python(event).root.event == event["event"]


@pytest.mark.parametrize(
    ("name", "status", "holder"),
    [(n, s, h) for n, s, m, h in BODIES if m == "application/json" and n != "get_openapi"],
)
def test_models_round_trip_the_examples(name: str, status: str, holder: dict[str, Any]) -> None:
    model: type[BaseModel] = getattr(models, holder["schema"]["$ref"].rpartition("/")[2])
    for example in examples(holder):
        assert json.loads(model.model_validate(example).model_dump_json()) == example


def test_schemas_and_properties_have_descriptions() -> None:
    for name, schema in DOCUMENT["components"]["schemas"].items():
        assert schema["description"], name
        for key, value in schema.get("properties", {}).items():
            assert "$ref" in value or value.get("description") or "const" in value, f"{name}.{key}"
