"""Requests to the Kubernetes API server, through the official client's `ApiClient`.

The client's generated classes for the core API are not used: they take much memory, and peerd needs only a few
endpoints. Calls block, so make them in a thread.
"""

import ssl
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

import urllib3
from kubernetes.client.api_client import ApiClient
from kubernetes.client.configuration import Configuration
from kubernetes.client.exceptions import ApiException
from kubernetes.config.config_exception import ConfigException
from kubernetes.config.incluster_config import InClusterConfigLoader
from pydantic import AliasPath, BaseModel, Field, ValidationError

from app import __version__
from app.content.retry_after import retry_after_seconds
from app.http1 import TlsSocket
from app.kubernetes.events import SERVICE_ACCOUNT, Pod, PodEvent, Unavailable

CONNECT_SECONDS = 2.0
READ_SECONDS = 5.0
NODES = "/api/v1/nodes"
NODES_PER_PAGE = 100
ZONE_LABEL = "topology.kubernetes.io/zone"
METADATA_ONLY = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json"
"""An `Accept` value that asks only for the metadata, because a whole Node object lists all images of the node.

See Kubernetes, API Concepts, "Metadata-only fetches".
"""

_JSON = "application/json"
_MERGE_PATCH = "application/merge-patch+json"

_INVALID = (400, 405, 406, 413, 415, 422)
"""Statuses for an invalid request, which would fail again."""


class NoAccount(OSError):
    """The pod has no service account."""


class _Metadata(BaseModel):
    name: str = ""
    uid: str = ""
    labels: dict[str, str] = {}
    version: str = Field(default="", alias="resourceVersion")
    created: datetime | None = Field(default=None, alias="creationTimestamp")
    next_page: str = Field(default="", alias="continue")


class _PodSpec(BaseModel):
    node_name: str = Field(default="", alias="nodeName")
    node_selector: dict[str, str] = Field(default={}, alias="nodeSelector")


class _Spec(BaseModel):
    taints: list[dict[str, Any]] = []
    pod: _PodSpec = Field(default=_PodSpec(), validation_alias=AliasPath("template", "spec"))


class _ApiObject(BaseModel):
    """The fields that peerd reads from a response body, which is an object, a list of objects, or a `Status`."""

    metadata: _Metadata
    spec: _Spec = _Spec()
    items: list[_ApiObject] = []
    message: str = ""


class ApiServer:
    """A client for the API server of this pod's cluster. Threads may share it.

    The constructor raises NoAccount if the environment variables or the service account's files are missing. The
    methods do not retry, and each of their requests times out after a few seconds. They raise Unavailable if a retry
    may help. They raise PermissionError if this pod is not allowed to make the request, or if the node or namespace
    does not exist.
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
        # urllib3's own context refuses CAs without key identifiers or a key usage. Older clusters have those,
        # and Kubernetes' Go clients accept them. urllib3 loads the CA into this context.
        self._client.rest_client.pool_manager.connection_pool_kw["ssl_context"] = _tls_context()
        self._client.user_agent = f"peerd/{__version__}"
        self._pod = pod
        self.node = pod.node

    def write_event(self, event: PodEvent) -> None:
        """Create or update an event. Raises ValueError if the server will never accept it."""
        namespace = f"/api/v1/namespaces/{quote(self._pod.namespace)}"
        if self._pod.uid is None:  # If this pod may not read its own uid, `kubectl describe` does not list the events.
            _, pod = self._request("GET", f"{namespace}/pods/{quote(self._pod.name)}")
            self._pod = replace(self._pod, uid=pod.metadata.uid)
        body = event.document(self._pod)
        events = f"{namespace}/events"
        if event.count > 1:
            status, reply = self._request("PATCH", f"{events}/{quote(body['metadata']['name'])}", body)
        if event.count == 1 or status == 404:  # The server deletes events after an hour.
            status, reply = self._request("POST", events, body)
        if status in _INVALID:
            raise ValueError(f"{status} {reply.message}")
        # A 409 for a new event means that an earlier attempt has already created it.
        if (status, event.count) != (409, 1):
            _check(status, reply)

    def refusal_of(self, resource: str, document: Mapping[str, Any]) -> str | None:
        """Return why the server would refuse to create this object in the pod's namespace, or None if it would not.

        `resource` is a resource of the core API, such as `pods`. The request is a dry run, which stores nothing.
        """
        path = f"/api/v1/namespaces/{quote(self._pod.namespace)}/{resource}?dryRun=All"
        status, reply = self._request("POST", path, document)
        return reply.message if status >= 300 else None

    def is_turned_off(self, daemon_set: str) -> bool:
        """Return whether a DaemonSet in the pod's namespace is turned off (docs/emergencies.md), and still exists."""
        path = f"/apis/apps/v1/namespaces/{quote(self._pod.namespace)}/daemonsets/{quote(daemon_set)}"
        status, reply = self._request("GET", path, accept=_JSON)
        if status == 404:
            return False
        pod = _check(status, reply).spec.pod
        return pod.node_name == "peerd-is-off" or pod.node_selector.get("peerd") == "off"

    def zone_of_node(self) -> str | None:
        """Return the zone label of the pod's node, or None if the node has no such label."""
        return self.labels_of_node().get(ZONE_LABEL) or None

    def labels_of_node(self) -> dict[str, str]:
        """Return the labels of the pod's node."""
        return _check(*self._request("GET", f"{NODES}/{quote(self.node)}")).metadata.labels

    def remove_taint(self, node: str, key: str) -> bool:
        """Remove the taints with this key from a node. Return False if the node has no such taint."""
        path = f"{NODES}/{quote(node)}"
        document = _check(*self._request("GET", path, accept=_JSON))
        others = [taint for taint in document.spec.taints if taint["key"] != key]
        if others == document.spec.taints:
            return False
        # A patch replaces the whole list of taints. Because it includes the resource version, it fails if another
        # program has changed the node meanwhile.
        patch = {"metadata": {"resourceVersion": document.metadata.version}, "spec": {"taints": others}}
        _check(*self._request("PATCH", path, patch))
        return True

    def nodes_with_taint(self, key: str) -> Iterator[tuple[str, datetime]]:
        """Yield the name and creation time of each node that has a taint with this key."""
        path = first_page = f"{NODES}?limit={NODES_PER_PAGE}"
        while True:
            page = _check(*self._request("GET", path, accept=_JSON))
            for node in page.items:
                if node.metadata.created and any(taint["key"] == key for taint in node.spec.taints):
                    yield node.metadata.name, node.metadata.created
            if not page.metadata.next_page:
                return
            path = f"{first_page}&continue={quote(page.metadata.next_page)}"

    def _request(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, *, accept: str = METADATA_ONLY
    ) -> tuple[int, _ApiObject]:
        """Send a request, and return the status and the parsed body. Raises Unavailable if a retry may help."""
        headers = {"Accept": accept, "Content-Type": _MERGE_PATCH if method == "PATCH" else _JSON}
        try:
            request = self._client.param_serialize(
                method, path, header_params=headers, body=body, auth_settings=["BearerToken"]
            )
            reply = self._client.call_api(*request, _request_timeout=(CONNECT_SECONDS, READ_SECONDS))
            document = _ApiObject.model_validate_json(reply.read())  # type: ignore[no-untyped-call]
        except (urllib3.exceptions.HTTPError, ApiException, ConfigException, OSError) as error:
            raise Unavailable(f"{type(error).__name__}: {error}") from error
        except ValidationError as error:  # It may be a proxy's error page.
            if reply.status < 300:
                raise Unavailable(f"{reply.status}, but the body is not a Kubernetes object") from error
            document = _ApiObject(metadata=_Metadata(), message=reply.reason or "")
        if reply.status in (401, 408, 429) or reply.status >= 500:
            raise Unavailable(f"{reply.status} {document.message}", retry_after_seconds(reply.headers) or 0.0)
        return reply.status, document


def _tls_context() -> ssl.SSLContext:
    """Return a TLS context that verifies the server and, like Go's clients, accepts an intermediate CA as its root."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.sslsocket_class = TlsSocket
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _check(status: int, document: _ApiObject) -> _ApiObject:
    """Return the document of a successful response.

    Raises Unavailable for a conflict, which is worth a retry, and PermissionError for any other failure.
    """
    if status >= 300:
        raise (Unavailable if status == 409 else PermissionError)(f"{status} {document.message}")
    return document
