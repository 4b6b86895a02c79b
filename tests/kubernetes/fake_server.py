"""A fake API server: events, pods and nodes over TLS, with the checks of a real one, and with faults that tests choose.

Each body is checked against Kubernetes' published OpenAPI description (kubernetes-validate). This module adds the
checks of names, namespaces and versions, which are not in it. If a real API server is installed, `test_api.py` and
`test_nodes.py` run the same tests with it.
"""

import json
import re
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import jsonschema
import kubernetes_validate

from tests.kubernetes.account import Account, server_certificate

VERSION = "1.37"
TOKEN = "a-token-of-this-pod"
NAMESPACE = "peerd-ns"
DNS_SUBDOMAIN = re.compile(r"(?=.{1,253}$)[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
PATH = re.compile(r"/api/v1/(?:namespaces/(?P<namespace>[^/]+)/)?(?P<resource>events|pods|nodes)(?:/(?P<name>[^/]+))?$")
PARTIAL = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"


class ApiError(Exception):
    """Raised to answer the request with this status."""

    def __init__(self, status: int, reason: str, message: str) -> None:
        super().__init__(message)
        self.status, self.reason = status, reason


@dataclass
class Faults:
    """The current faults. `drops_responses`: carry out requests, but close the connection without a response."""

    forbidden: set[tuple[str, str]] = field(default_factory=set)
    status: int | None = None
    retry_after: int | None = None
    delay_seconds: float = 0.0
    drops_responses: bool = False


@dataclass
class Write:
    """One successful write: the event after it, without the fields that the server sets."""

    verb: str
    event: dict[str, Any]


class FakeApiServer:
    """One API server. It keeps its objects when it is stopped and started again."""

    def __init__(self, folder: Path) -> None:
        certificate, key, self.ca = server_certificate(folder)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(certificate, key)
        self._lock = threading.Lock()
        self._version = 100
        self.tokens = {TOKEN}
        self.faults = Faults()
        self.objects: dict[tuple[str, str, str], dict[str, Any]] = {}
        self.writes: list[Write] = []
        self.asked: list[tuple[str, str, int]] = []
        """Every request: method, path, status."""
        self.address = ("127.0.0.1", 0)
        self._server: _Server | None = None

    def add(self, resource: str, name: str, *, namespace: str = "", **metadata: Any) -> None:
        """Add a pod or a node."""
        self._version += 1
        kind = {"pods": "Pod", "nodes": "Node"}[resource]
        document = {
            "apiVersion": "v1",
            "kind": kind,
            "metadata": {"name": name, "resourceVersion": str(self._version), **metadata},
            "spec": {},
        }
        self.objects[resource, namespace, name] = document

    def account(self, folder: Path, token: str = TOKEN) -> Account:
        """The service account of a pod, in this folder."""
        return Account.at(folder, self.address, token=token, ca=self.ca, namespace=NAMESPACE)

    def add_pod(self, name: str) -> str:
        """Create a pod. Returns its uid."""
        uid = str(uuid.uuid4())
        self.add("pods", name, namespace=NAMESPACE, uid=uid)
        return uid

    def add_node(self, name: str, labels: dict[str, str]) -> None:
        self.add("nodes", name, labels=labels, creationTimestamp=f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}")

    def set_taints(self, node: str, *keys: str) -> None:
        with self._lock:
            self._patch_node(node, {"spec": {"taints": [{"key": key, "effect": "NoSchedule"} for key in keys]}})

    def taints(self, node: str) -> list[str]:
        """The keys of a node's taints."""
        return [taint["key"] for taint in self.objects["nodes", "", node]["spec"].get("taints", [])]

    def delete_event(self, name: str) -> None:
        """Delete an event, as the server does after an hour."""
        del self.objects["events", NAMESPACE, name]

    def change_event(self, name: str) -> None:
        """Change an event, as another client might do."""
        with self._lock:
            self._patch(NAMESPACE, name, {"metadata": {"labels": {"seen": "yes"}}})

    def events_of(self, pod: str) -> list[dict[str, Any]]:
        """The events of a pod, in the order of their last change."""
        with self._lock:
            found = [one for one in self.objects.values() if one.get("involvedObject", {}).get("name") == pod]
            return sorted(deepcopy(found), key=lambda one: int(one["metadata"]["resourceVersion"]))

    @contextmanager
    def running(self) -> Iterator["FakeApiServer"]:
        """Run the server within this block."""
        self.start()
        try:
            yield self
        finally:
            self.stop()

    def start(self) -> None:
        self._server = _Server(self, self.address, self._tls)
        self.address = self._server.server_address[:2]
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, name="api server").start()

    def stop(self) -> None:
        """Stop listening, and close all connections."""
        server, self._server = self._server, None
        if server is not None:
            server.close_all()

    # Responses

    def answer(self, method: str, path: str, headers: dict[str, str], body: bytes) -> tuple[int, dict[str, Any]]:
        """Handle a request. Returns the status and the document, or raises ApiError."""
        if self.faults.status is not None:
            raise ApiError(self.faults.status, "Ordered", "the test wants it")
        scheme, _, token = headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or token not in self.tokens:
            raise ApiError(401, "Unauthorized", "Unauthorized")
        path, _, query = path.partition("?")
        found = PATH.match(path)
        if found is None:
            raise ApiError(404, "NotFound", "the server could not find the requested resource")
        verb = {"POST": "create", "PATCH": "patch", "GET": "get"}.get(method, method)
        resource, namespace, name = found["resource"], found["namespace"] or "", found["name"]
        if (verb, resource) in self.faults.forbidden or namespace not in ("", NAMESPACE):
            raise ApiError(
                403, "Forbidden", f'{resource} is forbidden: User "peerd" cannot {verb} resource "{resource}"'
            )
        with self._lock:
            match verb, resource, name:
                case "create", "events", None:
                    return 201, self._create(namespace, self._parsed(headers, body, "application/json"))
                case "patch", "events", str():
                    return 200, self._patch(
                        namespace, name, self._parsed(headers, body, "application/merge-patch+json")
                    )
                case "patch", "nodes", str():
                    return 200, self._patch_node(name, self._parsed(headers, body, "application/merge-patch+json"))
                case "get", "nodes", None:
                    return 200, self._page_of_nodes(dict(parse_qsl(query)))
                case "get", "pods" | "nodes", str():
                    return 200, self._view(headers, self._object(resource, namespace, name))
        raise ApiError(405, "MethodNotAllowed", f"{method} is not for {path}")

    def _parsed(self, headers: dict[str, str], body: bytes, media_type: str) -> dict[str, Any]:
        if headers.get("content-type") != media_type:
            raise ApiError(415, "UnsupportedMediaType", f"{headers.get('content-type')} is not {media_type}")
        try:
            document = json.loads(body)
        except ValueError as error:
            raise ApiError(400, "BadRequest", str(error)) from error
        assert isinstance(document, dict)
        return document

    def _object(self, resource: str, namespace: str, name: str) -> dict[str, Any]:
        try:
            return self.objects[resource, namespace, name]
        except KeyError:
            raise ApiError(404, "NotFound", f'{resource} "{name}" not found') from None

    @staticmethod
    def _view(headers: dict[str, str], document: dict[str, Any]) -> dict[str, Any]:
        if not headers.get("accept", "").startswith(PARTIAL):
            return document
        return {
            "apiVersion": "meta.k8s.io/v1",
            "kind": "PartialObjectMetadata",
            "metadata": document["metadata"],
        }

    def _create(self, namespace: str, document: dict[str, Any]) -> dict[str, Any]:
        self._check(namespace, document)
        name = document["metadata"]["name"]
        if ("events", namespace, name) in self.objects:
            raise ApiError(409, "AlreadyExists", f'events "{name}" already exists')
        return self._store("create", namespace, document)

    def _page_of_nodes(self, query: dict[str, str]) -> dict[str, Any]:
        nodes = [one for (resource, _, _), one in self.objects.items() if resource == "nodes"]
        start = int(query.get("continue", 0))
        end = start + int(query.get("limit", len(nodes)))
        return {"items": nodes[start:end], "metadata": {"continue": str(end)} if end < len(nodes) else {}}

    def _patched(self, resource: str, namespace: str, name: str, patch: dict[str, Any]) -> dict[str, Any]:
        before = self._object(resource, namespace, name)
        expected_version = patch.get("metadata", {}).get("resourceVersion")
        if expected_version is not None and expected_version != before["metadata"]["resourceVersion"]:
            raise ApiError(
                409, "Conflict", f'Operation cannot be fulfilled on {resource} "{name}": the object has been modified'
            )
        return _merged(deepcopy(before), patch)

    def _patch_node(self, name: str, patch: dict[str, Any]) -> dict[str, Any]:
        after = self._patched("nodes", "", name, patch)
        self._version += 1
        after["metadata"]["resourceVersion"] = str(self._version)
        self.objects["nodes", "", name] = after
        return after

    def _patch(self, namespace: str, name: str, patch: dict[str, Any]) -> dict[str, Any]:
        after = self._patched("events", namespace, name, patch)
        self._check(namespace, after)
        return self._store("patch", namespace, after)

    def _store(self, verb: str, namespace: str, document: dict[str, Any]) -> dict[str, Any]:
        self.writes.append(Write(verb, deepcopy(document)))
        self._version += 1
        document["metadata"]["resourceVersion"] = str(self._version)
        self.objects["events", namespace, document["metadata"]["name"]] = document
        return document

    @staticmethod
    def _check(namespace: str, document: dict[str, Any]) -> None:
        """The checks of the API server: its decoder, and ValidateEventCreate for core/v1 without eventTime."""
        try:
            kubernetes_validate.validate(document, VERSION, strict=True)
        except jsonschema.ValidationError as error:
            raise ApiError(400, "BadRequest", error.message) from error
        if document["kind"] != "Event" or document["metadata"].get("namespace", namespace) != namespace:
            raise ApiError(400, "BadRequest", "the namespace of the object does not match that of the request")
        if document["involvedObject"].get("namespace") != namespace:
            raise ApiError(422, "Invalid", "involvedObject.namespace: does not match event.namespace")
        if not DNS_SUBDOMAIN.match(document["metadata"].get("name", "")):
            raise ApiError(422, "Invalid", f"metadata.name: {document['metadata'].get('name')!r} is no DNS subdomain")


def _merged(document: dict[str, Any], patch: dict[str, Any]) -> dict[str, Any]:
    """A merge patch (RFC 7396, section 2)."""
    for key, value in patch.items():
        if value is None:
            document.pop(key, None)
        elif isinstance(value, dict):
            document[key] = _merged(dict(document.get(key) or {}), value)
        else:
            document[key] = value
    return document


class _Server(ThreadingHTTPServer):
    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, api: FakeApiServer, address: tuple[str, int], tls: ssl.SSLContext) -> None:
        self.api = api
        self.tls = tls
        self.connections: set[socket.socket] = set()
        super().__init__(address, _Handler)

    def close_all(self) -> None:
        self.shutdown()
        self.server_close()
        for connection in list(self.connections):
            with suppress(OSError):  # The connection may have been closed.
                connection.shutdown(socket.SHUT_RDWR)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore connections that were closed by either side."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server

    def setup(self) -> None:
        self.request = self.server.tls.wrap_socket(self.request, server_side=True)
        self.server.connections.add(self.request)
        super().setup()

    def finish(self) -> None:
        super().finish()
        self.server.connections.discard(self.request)
        self.request.close()

    def do_POST(self) -> None:
        self._answer()

    def do_PATCH(self) -> None:
        self._answer()

    def do_GET(self) -> None:
        self._answer()

    def _answer(self) -> None:
        api = self.server.api
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        headers = {name.lower(): value for name, value in self.headers.items()}
        time.sleep(api.faults.delay_seconds)
        try:
            status, document = api.answer(self.command, self.path, headers, body)
        except ApiError as wrong:
            status = wrong.status
            document = {
                "apiVersion": "v1",
                "kind": "Status",
                "metadata": {},
                "status": "Failure",
                "reason": wrong.reason,
                "message": str(wrong),
                "code": status,
            }
        api.asked.append((self.command, self.path, status))
        if api.faults.drops_responses:
            self.close_connection = True
            return
        text = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        if api.faults.retry_after is not None:
            self.send_header("Retry-After", str(api.faults.retry_after))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_: Any) -> None:
        """Do not log requests."""
