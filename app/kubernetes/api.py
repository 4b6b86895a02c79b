"""Requests to the Kubernetes API server, through the official client's `ApiClient`.

The client's generated classes for the core API are not used: they would take most of its memory, and peerd needs four paths. Calls block,
so make them in a thread.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import urllib3
from kubernetes.client.api_client import ApiClient
from kubernetes.client.configuration import Configuration
from kubernetes.client.exceptions import ApiException
from kubernetes.config.config_exception import ConfigException
from kubernetes.config.incluster_config import InClusterConfigLoader

from app import __version__
from app.kubernetes.document import created, patched
from app.kubernetes.ledger import Answer, Changed, Exists, Gone, Invalid, Post, Refused, Unavailable, Written
from app.kubernetes.pod import SERVICE_ACCOUNT, Pod

CONNECT_SECONDS = 2.0
READ_SECONDS = 5.0
EVENTS = "/api/v1/namespaces/{namespace}/events"
NODES = "/api/v1/nodes"
NODES_PER_PAGE = 100
ZONE_LABEL = "topology.kubernetes.io/zone"
METADATA_ONLY = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json"
"""Leaves out the rest of a Node object, which lists all images of the node (Kubernetes, API Concepts, "Metadata-only fetches")."""

_MERGE_PATCH = {"Content-Type": "application/merge-patch+json"}
_WHOLE_OBJECT = {"Accept": "application/json"}

_INVALID = (400, 405, 406, 413, 415, 422)
"""Statuses for an invalid request, which would fail again."""


class NoAccount(Exception):
    """The pod has no service account."""


class ApiServer:
    """The API server of this pod's cluster. Threads may share it, but only one of them may call `send`.

    Raises NoAccount if the environment variables or the service account's files are missing.
    """

    def __init__(self, environ: Mapping[str, str], pod: Pod, *, account: Path = SERVICE_ACCOUNT) -> None:
        # Never through a proxy: the server is in the cluster, and NO_PROXY seldom contains its address.
        configuration = Configuration(proxy="", no_proxy="*", retries=False)
        try:
            # The kubelet replaces the token about once an hour; the loader reads it again every minute.
            loader = InClusterConfigLoader(  # type: ignore[no-untyped-call]
                token_filename=str(account / "token"), cert_filename=str(account / "ca.crt"), environ=environ
            )
            loader.load_and_set(configuration)  # type: ignore[no-untyped-call]
        except (ConfigException, OSError) as error:
            raise NoAccount(str(error)) from error
        self._client = ApiClient(configuration)
        self._client.user_agent = f"peerd/{__version__}"
        self._pod = pod

    def send(self, post: Post) -> Answer:
        """Try once to create or update an event. Takes a few seconds at most; never raises."""
        try:
            if self._pod.uid is None:
                self._pod = replace(self._pod, uid=self._uid())
            if post.exists:
                status, document = self._ask(
                    "PATCH",
                    f"{EVENTS}/{{name}}",
                    {"namespace": self._pod.namespace, "name": self._pod.event_name(post.name)},
                    patched(post, self._pod),
                    _MERGE_PATCH,
                )
            else:
                status, document = self._ask(
                    "POST",
                    EVENTS,
                    {"namespace": self._pod.namespace},
                    created(post, self._pod),
                    {"Content-Type": "application/json"},
                )
        except _Unreachable as error:
            return Unavailable(str(error), error.retry_after_seconds)
        return _answer(post, status, document)

    def zone_of_node(self) -> str | None:
        """The zone label of the pod's node; None if it has none.

        Raises:
            LookupError: the server did not answer, or the node has changed meanwhile; retry later.
            PermissionError: this pod may not do this, or the node does not exist.
        """
        labels = self._ask_nodes("GET", self._pod.node).get("metadata", {}).get("labels") or {}
        return labels.get(ZONE_LABEL) or None

    @property
    def node(self) -> str:
        """The name of the pod's node."""
        return self._pod.node

    def remove_taint(self, node: str, key: str) -> bool:
        """Try once to remove the taints with this key from a node; False if it has none. Raises as `zone_of_node`."""
        document = self._ask_nodes("GET", node, headers=_WHOLE_OBJECT)
        others = [taint for taint in _taints(document) if taint["key"] != key]
        if others == _taints(document):
            return False
        # A patch replaces the whole list. With the version, it fails if another program has changed the node meanwhile.
        patch = {"metadata": {"resourceVersion": document["metadata"]["resourceVersion"]}, "spec": {"taints": others}}
        self._ask_nodes("PATCH", node, body=patch, headers=_MERGE_PATCH)
        return True

    def nodes_with_taint(self, key: str) -> Iterator[tuple[str, datetime]]:
        """The nodes that have a taint with this key, and when they joined. Raises as `zone_of_node`."""
        query = {"limit": str(NODES_PER_PAGE)}
        while True:
            page = self._ask_nodes("GET", None, headers=_WHOLE_OBJECT, query=query)
            for node in page["items"]:
                if any(taint["key"] == key for taint in _taints(node)):
                    yield node["metadata"]["name"], datetime.fromisoformat(node["metadata"]["creationTimestamp"])
            if not (following := page["metadata"].get("continue")):
                return
            query["continue"] = following

    def _ask_nodes(self, method: str, name: str | None, **request: Any) -> dict[str, Any]:
        """The document of a successful request for one node, or for all."""
        path, parameters = (NODES, {}) if name is None else (f"{NODES}/{{name}}", {"name": name})
        try:
            status, document = self._ask(method, path, parameters, **request)
        except _Unreachable as error:
            raise LookupError(str(error)) from error
        if status != 200:
            raise (LookupError if status == 409 else PermissionError)(_status_text(status, document))
        return document

    def _uid(self) -> str:
        """The pod's uid; empty if this pod may not read it. Then `kubectl describe` does not list the events."""
        path = "/api/v1/namespaces/{namespace}/pods/{name}"
        status, document = self._ask("GET", path, {"namespace": self._pod.namespace, "name": self._pod.name})
        return str(document.get("metadata", {}).get("uid", "")) if status == 200 else ""

    def _ask(
        self,
        method: str,
        path: str,
        path_parameters: Mapping[str, str],
        body: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        query: Mapping[str, str] | None = None,
    ) -> tuple[int, dict[str, Any]]:
        """Send a request; returns the status and the document. Raises _Unreachable if a retry may help."""
        accept = {"Accept": METADATA_ONLY if method == "GET" else "application/json"}
        try:
            request = self._client.param_serialize(
                method,
                path,
                path_params=dict(path_parameters),
                query_params=list((query or {}).items()),
                header_params={**accept, **(headers or {})},
                body=body,
                auth_settings=["BearerToken"],
            )
            reply = self._client.call_api(*request, _request_timeout=(CONNECT_SECONDS, READ_SECONDS))
            text: bytes = reply.read()  # type: ignore[no-untyped-call]
        except (urllib3.exceptions.HTTPError, ApiException, ConfigException, OSError) as error:
            raise _Unreachable(f"{type(error).__name__}: {error}") from error
        document = _document(text)
        if reply.status in (401, 408, 429) or reply.status >= 500:
            raise _Unreachable(
                _status_text(reply.status, document), retry_after_seconds=_seconds(reply.headers.get("Retry-After"))
            )
        if reply.status < 300 and not document:
            raise _Unreachable(f"{reply.status}, but the body is not JSON")
        return reply.status, document


class _Unreachable(Exception):
    def __init__(self, why: str, retry_after_seconds: float | None = None) -> None:
        super().__init__(why)
        self.retry_after_seconds = retry_after_seconds


def _answer(post: Post, status: int, document: Mapping[str, Any]) -> Answer:
    why = _status_text(status, document)
    match status:
        case 200 | 201:
            return Written(document.get("metadata", {}).get("resourceVersion"))
        case 409:
            return Changed() if post.exists else Exists()
        case 404 if post.exists:
            return Gone()
        case _ if status in _INVALID:
            return Invalid(why)
        case _:
            return Refused(why)


def _taints(node: Mapping[str, Any]) -> list[dict[str, Any]]:
    return node.get("spec", {}).get("taints") or []


def _status_text(status: int, document: Mapping[str, Any]) -> str:
    """The status, and the message of the server's Status document."""
    return f"{status} {document.get('message', '')}".strip()


def _document(text: bytes) -> dict[str, Any]:
    """Parse a JSON object; empty for anything else, such as a proxy's error page."""
    try:
        document = json.loads(text)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _seconds(text: str | None) -> float | None:
    """Parse `Retry-After` in seconds; the API server never sends a date."""
    return float(text) if text is not None and text.isdecimal() and len(text) < 9 else None
