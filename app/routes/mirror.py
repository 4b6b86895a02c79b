"""The registry mirror: `/v2`, for containerd and all other registry clients.

The mirror finds the content for OCI names and digests. A pull that would work without the mirror should also work with
it. A client cannot fall back to the registry after a successful status, so the mirror sends that status only when the
first bytes have arrived, or when their download is slow but making progress. A client that can fall back gets an error
after `--mirror-timeout` without progress.

Most clients get a 404 for nearly all errors, which makes them fall back. containerd may get 401, 403 or 502 instead
(see `error_responses`). A request for a list of tags or referrers gets other statuses too, because clients take a 404
to mean that there is nothing to list.
"""

import logging
import os
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, aclosing, nullcontext
from dataclasses import replace
from functools import partial
from urllib.parse import urlencode

from fastapi import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from app import docker_hub
from app.access.checks.tags import Staleness
from app.content.digest import Digest
from app.content.location import Attempt, BlobInRegistry, ListInRegistry, ManifestInRegistry
from app.content.manifest_document import children
from app.content.pull_token import PullToken
from app.content.reference import tag_or_digest
from app.errors import (
    BadRequest,
    ContentUnknown,
    PeerdError,
    Unobtainable,
    UpstreamDenied,
    UpstreamForbidden,
    UpstreamRejected,
)
from app.observability.request_log import CORRELATION_ID
from app.pull_tracker.open_pull import ContainerdRequest as PullRequest
from app.resolver.blobs import Found
from app.resolver.manifests import FoundManifest
from app.routes import reference as references
from app.routes.challenges import REGISTRY, can_log_in_here, challenges_for
from app.routes.error_responses import API_VERSION, oci_error
from app.routes.file_response import Conditions, opening_for
from app.routes.node import NodeServices, node_of
from app.routes.responses import clients, conditions
from app.routes.responses.http_range import parse_range
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.routes.responses.sending import CACHE_STATUS, FoundContent

log = logging.getLogger(__name__)

_BLOB_TYPE = "application/octet-stream"
_INDEX_TYPE = "application/vnd.oci.image.index.v1+json"


async def get_version(request: Request) -> Response:
    """Respond to `/v2/` with 200, which tells clients that this is a registry.

    A request with the headers that peerd sets in containerd's `hosts.toml` gets a 404 instead. The reason is `nerdctl
    login`, which tries the password at each host in that file. nerdctl would take a 200 for a successful login, and
    store the unchecked password.
    """
    if clients.is_from_hosts_toml(request.scope["headers"]):
        return oci_error(404, "UNSUPPORTED", "this node is a mirror, and cannot check a login at the registry")
    return Response("{}", media_type="application/json", headers=API_VERSION)


async def get_manifest(
    request: Request,
    *,
    name: str,
    reference: str,
    ns: str | None,
    oci_namespace: str | None,
    accept: str | None,  # noqa: ARG001 -- a digest names one manifest, whatever its client accepts
    if_none_match: str | None,
    if_match: str | None,
    cache_control: str | None,
    authorization: str | None,
) -> Response:
    """Respond with a manifest, by tag or digest; see openapi/peerd.yaml."""
    node = node_of(request)
    began = time.monotonic()
    registry, repository = _image(request, name, ns or oci_namespace)
    location = ManifestInRegistry(
        registry,
        repository,
        tag_or_digest(reference),
        _credential(authorization, registry),
        requester=node.access.requester,
        can_log_in=can_log_in_here(request),
        has_pull_token=PullToken.of(authorization) is not None,
        # Other clients than containerd begin a pull with a GET, like the one for a manifest in an index.
        begins_pull=request.method == "HEAD" or not clients.is_containerd(request.scope["headers"]),
        attempt=_attempt(request),
    )
    staleness = _staleness(cache_control, air_gapped=node.settings.air_gapped)
    try:
        with _part_of_pull(request, location) as pull_request:
            async with _mirror_timeout(
                request, partial(node.access.activity, location), is_last_resort=staleness is Staleness.ALWAYS
            ):
                # Fetch the manifest even for HEAD. containerd next pulls the digest in the response, so this node must
                # have that manifest.
                found = await node.access.find_manifest(location, staleness)
            if pull_request is not None:
                pull_request.found(found.digest, is_stale=found.is_stale)
    except PeerdError as error:
        if references.is_referrers_tag(location.reference):
            return _list_failed(request, location, error)
        raise
    if node.skipped is not None:
        node.skipped.manifest_served(location, found, is_pull=clients.is_containerd(request.scope["headers"]))
    headers = _headers(location.registry, found.digest)
    if not conditions.if_match_holds(if_match, f'"{found.digest}"'):
        return oci_error(
            412, "MANIFEST_INVALID", f"If-Match does not match {found.digest}, the manifest's digest", headers=headers
        )
    if not conditions.if_none_match_holds(if_none_match, f'"{found.digest}"'):
        return Response(status_code=304, headers=headers)
    headers |= {"Content-Type": found.media_type, "Content-Length": str(len(found.data))}
    if request.method == "HEAD":
        return Response(headers=headers)
    if node.read_ahead is not None:
        await node.read_ahead.manifest_served(location, found, pull_request.pulls[-1] if pull_request else None)
    if clients.is_peerd_command(request.scope["headers"]):
        listed = children(found.data, found.media_type)
        node.pulls.of_commands.manifest_sent(location, found.digest, listed, time.monotonic() - began)
    return _ManifestResponse(node, found, headers)


class _ManifestResponse(Response):
    """A response with a manifest, which is sent from memory."""

    def __init__(self, node: NodeServices, found: FoundManifest, headers: dict[str, str]) -> None:
        self._node = node
        self._found = found
        self._source = found.entry.origin(0)
        super().__init__(found.data, headers=headers | {"Cache-Status": CACHE_STATUS[self._source]})

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response, and record it as a transfer to a client."""
        entry, transfers, size = self._found.entry, self._node.transfers, len(self.body)
        entry.touch(0, entry.meta.chunks, self._node.cache.clock())
        with transfers.transfer(str(self._found.digest), "manifest", size, scope[CORRELATION_ID]) as transfer:
            await super().__call__(scope, receive, send)
            transfers.sent(transfer, self._source, size)


async def get_blob(
    request: Request,
    *,
    name: str,
    digest: str,
    ns: str | None,
    oci_namespace: str | None,
    range_: str | None,
    if_range: str | None,
    if_none_match: str | None,
    if_match: str | None,
    authorization: str | None,
) -> Response:
    """Respond with a blob, or with ranges of it; see openapi/peerd.yaml."""
    wanted = Digest.parse(digest)
    registry, repository = _image(request, name, ns or oci_namespace)
    asked = Conditions(range_=range_, if_range=if_range, if_none_match=if_none_match, if_match=if_match)
    async with aclosing(opening_for(asked)) as opening:
        location = BlobInRegistry(
            registry,
            repository,
            wanted,
            _credential(authorization, registry),
            requester=node_of(request).access.requester,
            can_log_in=can_log_in_here(request),
            has_pull_token=PullToken.of(authorization) is not None,
            opening=opening if request.method == "GET" else None,
        )
        return await _respond_with_blob(request, location, asked)


async def _respond_with_blob(request: Request, location: BlobInRegistry, asked: Conditions) -> Response:
    node, began, wanted = node_of(request), time.monotonic(), location.digest
    timeout = replace(node.mirror_timeout, is_repeated=True)  # A fallback would cost one more copy of the blob.
    with _part_of_pull(request, location) as pull_request:
        if pull_request is not None and node.step_aside is not None and request.method == "GET":
            sent = request.scope["headers"]
            is_next = clients.asks_registry_next(sent) and clients.falls_back(sent)
            await node.step_aside.check(location, pull_request.pulls[-1], asks_registry_next=is_next)
        async with _mirror_timeout(request, partial(node.access.activity, location), timeout):
            found = await node.access.find(location)
        if pull_request is not None:
            pull_request.found(wanted)
            if found.entry is not None:
                pull_request.reads(wanted, found.entry)
    headers = _headers(location.registry, wanted) | {"Accept-Ranges": "bytes"}
    if clients.is_ollama(request.scope["headers"]):
        # Ollama does not read the blob from this response. It requests ranges from the response's `Location`, even if
        # the status is not a redirect.
        headers["Location"] = f"/v2/{location.repository}/blobs/{wanted}?{urlencode({'ns': location.registry})}"
    etag = f'"{wanted}"'
    if not conditions.if_match_holds(asked["if_match"], etag):
        return oci_error(412, "BLOB_UNKNOWN", f"If-Match does not match {wanted}, the blob's digest", headers=headers)
    if not conditions.if_none_match_holds(asked["if_none_match"], etag):
        return Response(status_code=304, headers=headers)
    size = found.content.stat.size
    if size is None:
        raise ContentUnknown(
            f"{location.registry} does not send the size of {wanted}, so peerd could not detect a truncated response"
        )
    if request.method == "HEAD":
        return Response(headers={**headers, "Content-Length": str(size), "Content-Type": _BLOB_TYPE})
    if clients.is_containerd(request.scope["headers"]):
        found = await _for_containerd(request, found, location)
    content = FoundContent(found, headers, _BLOB_TYPE, "blob", node.access, node.transfers, timeout)
    content = _tracked(request, content, location, size)
    requested = parse_range(asked["range_"]) if conditions.if_range_holds(asked["if_range"], etag, None) else None
    return await content.respond(requested, request.scope, time.monotonic() - began)


def _tracked(request: Request, content: FoundContent, location: BlobInRegistry, size: int) -> FoundContent:
    """Return `content` so that its response counts for the client's pull, if the client's pulls are recorded.

    Repeated requests of other clients may take the fast path, which records no pulls.
    """
    node = node_of(request)
    if clients.is_containerd(request.scope["headers"]):
        return replace(content, observer=partial(node.pulls.sending, location, size))
    if clients.is_peerd_command(request.scope["headers"]):
        return replace(content, around=partial(node.pulls.of_commands.sending, location))
    node.pulls.read(size)
    node.fast_path.remember(request, content)
    return content


async def _for_containerd(request: Request, found: Found, location: BlobInRegistry) -> Found:
    """Prepare the cache for sending a blob to containerd, and return `found` with what is known about this client.

    containerd writes the blob to a file of its own. If possible, the cache reads the blob from that file instead of
    writing a second copy. containerd creates that file before its request, so an empty file shows that the client will
    verify the blob. A file with bytes belongs to another request, or was left by a failed pull.

    If containerd begins to download a blob that is completely cached, the cached chunks are checked against their
    checksums again. The download may be the retry of a pull that has failed because of damaged bytes.
    """
    node = node_of(request)
    if node.skipped is not None:
        node.skipped.blob_served(location)
    content = replace(found.content, is_for_containerd=node.store.has_files)
    if (entry := found.entry) is not None:
        if entry.whole and clients.falls_back(request.scope["headers"]):
            entry.distrust(0, entry.meta.chunks)
        if node.cache.transit.is_useful(entry) and (file := await node.store.open_ingest(location.digest)) is not None:
            content = replace(content, is_verified_by_client=os.fstat(file.fileno()).st_size == 0)
            node.cache.transit.begin(entry, file)
    return replace(found, content=content)


async def list_referrers(
    request: Request, *, name: str, digest: str, ns: str | None, oci_namespace: str | None, authorization: str | None
) -> Response:
    """Respond with the list of manifests that refer to a manifest, such as its signatures; see openapi/peerd.yaml."""
    return await _list(request, name, Digest.parse(digest), ns or oci_namespace, authorization)


async def list_tags(
    request: Request, *, name: str, ns: str | None, oci_namespace: str | None, authorization: str | None
) -> Response:
    """Respond with the list of a repository's tags; see openapi/peerd.yaml."""
    return await _list(request, name, None, ns or oci_namespace, authorization)


async def _list(
    request: Request, name: str, subject: Digest | None, namespace: str | None, authorization: str | None
) -> Response:
    """Respond with one page of the registry's list of the referrers of `subject`, or of tags if `subject` is None.

    The link to the next page is rewritten so that it leads through this node.
    """
    node = node_of(request)
    registry, repository = _image(request, name, namespace)
    query = "&".join(_without_ns(request.scope["query_string"].decode("latin-1")))
    location = ListInRegistry(
        registry, repository, subject, query, _credential(authorization, registry), requester=node.access.requester
    )
    try:
        if not node.settings.pull_through:
            raise Unobtainable("only the registry has lists, and this node does not ask it (--no-pull-through)")
        async with _mirror_timeout(request):
            page = await node.access.list_page(location)
    except PeerdError as failure:
        return _list_failed(request, location, failure)
    headers = {**API_VERSION, "OCI-Namespace": registry}
    if page.filters_applied:
        headers["OCI-Filters-Applied"] = page.filters_applied
    if page.next_query is not None:
        following = "&".join([*_without_ns(page.next_query), urlencode({"ns": registry})])
        headers["Link"] = f'</v2/{name}/{location.path}?{following}>; rel="next"'
    return Response(page.data, media_type="application/json" if subject is None else _INDEX_TYPE, headers=headers)


def _without_ns(query: str) -> list[str]:
    """Return the parameters of a query unchanged, except `ns`, which is meant only for a mirror."""
    return [parameter for parameter in query.split("&") if parameter and not parameter.startswith("ns=")]


def _list_failed(request: Request, location: ListInRegistry | ManifestInRegistry, error: PeerdError) -> Response:
    """Return the error response for a list that could not be read.

    The list is a list of tags or referrers. The status is 404 only if the list does not exist. If other failures got a
    404 too, clients would copy an image without its signatures and report success. If the client should log in, or its
    request is invalid, `error` is raised again, so that the client gets the mirror's usual response.
    """
    wants_login = isinstance(error, UpstreamDenied) and challenges_for(request, error)
    if wants_login or isinstance(error, BadRequest):
        raise error
    if isinstance(error, ContentUnknown):
        return oci_error(404, "UNSUPPORTED" if isinstance(location, ListInRegistry) else "MANIFEST_UNKNOWN", str(error))
    if isinstance(error, UpstreamDenied | UpstreamForbidden):
        return oci_error(403, "DENIED", str(error))
    if isinstance(error, UpstreamRejected):  # Some registries without the referrers API respond with 400.
        return oci_error(400, "UNSUPPORTED", str(error))
    log.warning("%s could not be read: %s", location, error)
    return oci_error(502, "UNAVAILABLE", str(error))


def _staleness(cache_control: str | None, *, air_gapped: bool) -> Staleness:
    """Return under which conditions the client accepts a stale tag, which the registry has not just resolved.

    The client says so with `max-stale` (RFC 9111, section 5.2.1.2). peerd's `hosts.toml` makes containerd send
    `max-stale=0` before it has asked the registry, and `max-stale` afterwards. The second entry of `_default` has
    `max-stale=1`, because it also comes before the registry.
    """
    directives = (cache_control or "").lower().replace(" ", "").split(",")
    if "max-stale" in directives:
        return Staleness.ALWAYS
    is_before_registry = "max-stale=0" in directives or "max-stale=1" in directives
    return Staleness.IF_KEPT if is_before_registry and not air_gapped else Staleness.IN_OUTAGE


def _attempt(request: Request) -> Attempt:
    """Return which of containerd's attempts a request for a manifest is, by the headers of peerd's `hosts.toml`."""
    headers = request.scope["headers"]
    if not (clients.is_containerd(headers) and clients.is_from_hosts_toml(headers)):
        return Attempt.ONLY
    return Attempt.FIRST if clients.asks_registry_next(headers) else Attempt.REPEATED


def _credential(authorization: str | None, registry: str) -> str | None:
    """Return the client's `Authorization`, or None if it has no credential for `registry`.

    A token from `/v2/token` (a `PullToken`) is ignored if it contains no secret, or was issued for another registry.
    """
    token = PullToken.of(authorization)
    return authorization if token is None or (token.basic and token.registry == registry) else None


def _part_of_pull(
    request: Request, location: ManifestInRegistry | BlobInRegistry
) -> AbstractContextManager[PullRequest | None]:
    """Return a context manager that tracks this request as part of containerd's pull.

    For clients other than containerd, it tracks nothing and yields None.
    """
    if not clients.is_containerd(request.scope["headers"]):
        return nullcontext()
    resolves = request.method == "HEAD" and isinstance(location, ManifestInRegistry)
    return node_of(request).pulls.request(location, resolves=resolves)


def _mirror_timeout(
    request: Request,
    activity: Callable[[], object] = lambda: None,
    timeout: MirrorTimeout | None = None,
    *,
    is_last_resort: bool = False,
) -> AbstractAsyncContextManager[None]:
    """Return a context manager that applies `--mirror-timeout`, if the client can fall back to the registry.

    The block raises Unobtainable if the result of `activity` stops changing. `timeout` replaces the node's.
    `is_last_resort` turns the timeout off: the client has already failed at the registry, so it has nowhere to fall
    back to.
    """
    is_limited = clients.falls_back(request.scope["headers"]) and not is_last_resort
    return (timeout or node_of(request).mirror_timeout).limit(activity) if is_limited else nullcontext()


def _image(request: Request, name: str, namespace: str | None) -> tuple[str, str]:
    """Return the registry and the repository that a request is for.

    Also stores the registry in the request's ASGI scope. If the client is containerd, the request is recorded for the
    health checks. Raises ContentUnknown if the registry cannot be determined or is not mirrored, NotForPods if a pod
    may not use it, and BadRequest for an invalid name.
    """
    node, headers = node_of(request), request.scope["headers"]
    if clients.is_containerd(headers):
        node.containerd_asked_at = time.time()
        if namespace and "authorization" in request.headers:
            node.health.bypasses.got_credential(namespace)
    settings = node.settings
    if clients.is_ollama(headers) and not namespace:
        name = references.from_ollama(name)
    registry, repository = references.image(name, namespace or None)
    if registry is None:
        registry = settings.default_registry
    if registry is None:
        if clients.mirrors_any_registry(headers):
            raise ContentUnknown(
                f"the request does not name a registry: set the client's mirror location to {request.url.netloc}/REGISTRY, or --default-registry"
            )
        registry = references.OLLAMA_REGISTRY if clients.is_ollama(headers) else docker_hub.NAME
    node.access.check_host(registry)
    mirrored = {one.name for one in settings.hosts}
    if mirrored and "_default" not in mirrored and registry not in mirrored:
        raise ContentUnknown(f"{registry} is not mirrored by this node (--hosts)")
    request.scope[REGISTRY] = registry
    node.health.registries.note_client(registry)
    return registry, repository


def _headers(registry: str, digest: Digest) -> dict[str, str]:
    return {
        **API_VERSION,
        "Docker-Content-Digest": str(digest),
        "ETag": f'"{digest}"',
        "OCI-Namespace": registry,
    }
