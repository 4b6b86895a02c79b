"""Distinguishes a registry's own 403 or 404 from that of a firewall, a CDN or an ingress, which is no verdict.

Mistaking a firewall for the registry fails a pull that peers could serve. Mistaking the registry for a firewall makes
its denial look like an outage, in which a client with a revoked credential may be served from the cache. The second
mistake is worse, so a response is taken to come from the registry unless there is evidence against that.
"""

from app.content.login_pages import is_html
from app.content.manifest_document import plain_type
from app.content.signatures import is_signed
from app.errors import PeerdError
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.policy.url import UpstreamUrl
from app.upstream.transport.async_client import ControlClient

_REGISTRY_HEADERS = ("WWW-Authenticate", "Docker-Distribution-Api-Version")


async def is_blocked(client: ControlClient, first: UpstreamUrl, last: Hop, answer: UpstreamResponse) -> bool:
    """Return whether `answer` is the 403 of a firewall or a CDN, and not the registry's own denial.

    The request began at the registry's URL `first`, and ended at `last`. If the 403 came from another host, to which
    the registry has redirected for the content, it is not the registry's denial: the redirect shows that the registry
    allowed the request.

    If the 403 came from the registry's own host, this function may request `/v2/` as a test. A registry responds to
    that request with 200 or 401, whereas a firewall responds with another 403.
    """
    if not is_unmarked(answer, 403):
        return False
    if last.url.origin != first.origin:
        return last.authorization is None and _leads_to_content(first, last.url)
    if (root := first.api_root) is None or (last.authorization is not None and not is_page(answer)):
        return False
    return await _gets_unmarked(client, root, 403)


async def is_unrouted(client: ControlClient, first: UpstreamUrl, last: Hop, answer: UpstreamResponse) -> bool:
    """Return whether `answer` is the 404 of an ingress that has lost its registry, and not the registry's own 404.

    As a test, this function requests `/v2/`, which each registry has.
    """
    root = first.api_root if last.url.origin == first.origin else None
    return root is not None and is_unmarked(answer, 404) and await _gets_unmarked(client, root, 404)


async def is_token_server_blocked(client: ControlClient, realm: UpstreamUrl, answer: UpstreamResponse) -> bool:
    """Return whether `answer`, the response to a login at `realm`, is the 403 page of a firewall.

    As a test, this function requests `realm` anonymously, without naming a repository.
    A firewall blocks that request too.
    """
    return is_unmarked(answer, 403) and is_page(answer) and await _gets_unmarked(client, realm, 403)


def _leads_to_content(first: UpstreamUrl, target: UpstreamUrl) -> bool:
    """Return whether a redirect from `first` to `target` leads to the content, and not to a login page.

    That is assumed if `target` is signed, or has the requested tag or digest in its path.
    """
    reference = first.target.partition("?")[0].rpartition("/")[2]
    path = target.target.partition("?")[0]
    _, is_digest, digits = reference.partition(":")
    return is_signed(str(target)) or (digits in path if is_digest else path.endswith(f"/manifests/{reference}"))


def is_unmarked(answer: UpstreamResponse, status: int) -> bool:
    """Return whether a response has this status, and neither a registry's headers nor a JSON error document."""
    is_document = plain_type(answer.headers.get("Content-Type", "")).endswith(("/json", "+json"))
    return answer.status == status and not is_document and not any(answer.headers.get(one) for one in _REGISTRY_HEADERS)


def is_page(answer: UpstreamResponse) -> bool:
    """Return whether a response is an HTML page."""
    return is_html(answer.headers.get("Content-Type"))


async def _gets_unmarked(client: ControlClient, url: UpstreamUrl, status: int) -> bool:
    """Return whether an anonymous GET of `url` gets this status, in a response that is not like a registry's."""
    try:
        return is_unmarked(await client.peek(Hop(url), {}), status)
    except PeerdError:
        return False
