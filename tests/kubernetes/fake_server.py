"""The fake API server as a node sees it: events, pods and nodes over TLS, with the checks of a real one.

Each body is checked against Kubernetes' published OpenAPI description (kubernetes-validate). This module adds the
checks of names, namespaces and versions, which are not in it. If a real API server is installed, `test_api.py` and
`test_nodes.py` run the same tests with it.
"""

import re
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate

from tests.helm.api_server import ApiError, ApiServer, Key, Request
from tests.helm.chart import Document
from tests.helm.patches import MERGE, patched
from tests.kubernetes.account import Account, server_certificate

VERSION = "1.37"
TOKEN = "a-token-of-this-pod"
NAMESPACE = "peerd-ns"
DNS_SUBDOMAIN = re.compile(r"(?=.{1,253}$)[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
_MEDIA_TYPES = {"create": "application/json", "patch": MERGE}
_ROLE = {"events": ("create", "patch"), "nodes": ("get", "list", "patch"), "pods": ("get",)}


class FakeApiServer(ApiServer):
    """Has the methods of `KubeApiserver`. `writes` lists the verb of each successful write of an event."""

    def __init__(self, folder: Path) -> None:
        certificate, key, self.ca = server_certificate(folder)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate, key)
        super().__init__(tls)
        self.tokens = {TOKEN}
        self.writes: list[str] = []

    def account(self, folder: Path, token: str = TOKEN) -> Account:
        """The service account of a pod, in this folder."""
        return Account.at(folder, self.address, token=token, ca=self.ca, namespace=NAMESPACE)

    def add_pod(self, name: str) -> str:
        """Create a pod. Returns its uid."""
        return self._add("Pod", name=name, namespace=NAMESPACE)["metadata"]["uid"]

    def add_node(self, name: str, labels: dict[str, str]) -> None:
        self._add("Node", name=name, labels=labels, creationTimestamp=f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}")

    def set_taints(self, node: str, *keys: str) -> None:
        self._change(("nodes", "", node), spec={"taints": [{"key": key, "effect": "NoSchedule"} for key in keys]})

    def taints(self, node: str) -> list[str]:
        """The keys of a node's taints."""
        return [taint["key"] for taint in self._objects["nodes", "", node]["spec"].get("taints", [])]

    def delete_event(self, name: str) -> None:
        """Delete an event, as the server does after an hour."""
        assert self.remove(("events", NAMESPACE, name))

    def change_event(self, name: str) -> None:
        """Change an event, as another client might do."""
        self._change(("events", NAMESPACE, name), metadata={"labels": {"seen": "yes"}})

    def events_of(self, pod: str) -> list[Document]:
        """The events of a pod, in the order of their last change."""
        found = [one for one in self.all("events") if one["involvedObject"]["name"] == pod]
        return sorted(found, key=lambda one: int(one["metadata"]["resourceVersion"]))

    def allows(self, user: str, verb: str, group: str, key: Key) -> bool:
        return verb in _ROLE.get(key[0], ()) and not group and key[1] in ("", NAMESPACE)

    def admit(self, request: Request, path: str) -> None:
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() != "bearer" or token not in self.tokens:
            raise ApiError(401, "Unauthorized", "Unauthorized")
        super().admit(request, path)
        if (expected := _MEDIA_TYPES.get(request.verb)) not in (None, request.headers["Content-Type"]):
            raise ApiError(415, "UnsupportedMediaType", f"{request.headers['Content-Type']} is not {expected}")

    def write(self, request: Request, document: Document) -> Document:
        if request.key[0] == "events":
            self._check(request.key[1], document)
            self.writes.append(request.verb)
        return super().write(request, document)

    def _add(self, kind: str, **metadata: Any) -> Document:
        return self.store({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": {}})

    def _change(self, key: Key, **patch: Any) -> None:
        with self._lock:
            self.store(patched(self._objects[key], patch, MERGE))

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
