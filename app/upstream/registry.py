"""Requests blobs, manifests and lists from OCI registries (distribution-spec, "Pull" and "Content Discovery").

The registry's mirrors are asked first, in containerd's order. `host_client` sends the request to each host.
"""

import contextlib
import logging
import re
from collections.abc import Awaitable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from app import docker_hub
from app.concurrency.reloading import Reloading
from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.location import Attempt, BlobInRegistry, InRegistry, ListInRegistry, Login, ManifestInRegistry
from app.content.manifest_document import (
    DOCUMENT_SIZE_MAX,
    DOCUMENT_TYPES,
    NotAnImage,
    manifest_type,
    plain_type,
)
from app.content.pull_token import PullToken
from app.content.requester import Requester
from app.content.source import ManifestStat
from app.errors import (
    ContentUnknown,
    LoginDenied,
    LoginWanted,
    PeerdError,
    SourceLied,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamUnavailable,
    UpstreamUntrusted,
    anew,
)
from app.settings.registry_hosts import RegistryHost, RegistryHosts
from app.upstream.auth.challenge import challenges
from app.upstream.auth.providers import Providers
from app.upstream.auth.token import LoginScope, Tokens, is_own_secret
from app.upstream.config import RegistryNames, normal_registry, normal_repository
from app.upstream.firewalls import is_unrouted
from app.upstream.host_client import ACCEPT_MANIFESTS, HostClient, image_names, login_of, with_login
from app.upstream.messages import Hop, Send, UpstreamResponse, failure, failure_text, sending
from app.upstream.policy.guard import Guard
from app.upstream.policy.url import RegistryAt, UpstreamUrl
from app.upstream.retry import RetryBudget, RetryPolicy
from app.upstream.transport.async_client import ControlClient
from app.upstream.transport.body import content_length, refuse_encoded

log = logging.getLogger(__name__)

_DIGEST = "Docker-Content-Digest"
_ACCEPT_LISTS = {"Accept": "application/vnd.oci.image.index.v1+json, application/json, */*;q=0.1"}
_NEXT_QUERY = re.compile(r'<[^>?]*\?([!-=?-~]*)>[^<]*;\s*rel\s*=\s*"?next\b', re.IGNORECASE)  # RFC 8288
# How long a mirror that gave no response is asked only after all other hosts. Each attempt at such a mirror may make a
# client wait for a timeout.
_DEAD_SECONDS = 30.0
# How often a request is sent to a mirror that responds with 408 or 429 without `Retry-After`. containerd tries as often
# before it falls back to the next host, which may have another image under the same tag.
_LIMITED_TRIES = 5

_DENIED, _REJECTED, _NO_RESPONSE, _NOT_FOUND = range(4)

_Outcome = tuple[Hop, UpstreamResponse] | UpstreamDenied | UpstreamUnavailable


@dataclass(frozen=True, slots=True)
class ListPage:
    """A page of referrers or tags.

    Attributes:
        data: the registry's JSON document.
        next_query: the query string that requests the next page; None on the last page.
        filters_applied: the registry's `OCI-Filters-Applied`.
    """

    data: bytes
    next_query: str | None
    filters_applied: str | None


@dataclass(eq=False, repr=False)
class Registries:
    """Sends requests to any registry, and to the mirrors that containerd's `hosts.toml` lists for it.

    `_read_hosts` returns the hosts in a registry's `hosts.toml`, by the name of the registry.
    """

    _names: RegistryNames
    _read_hosts: Reloading[str, RegistryHosts]
    _guard: Guard
    _tokens: Tokens
    _providers: Providers
    _client: ControlClient
    _retries: RetryPolicy

    def __post_init__(self) -> None:
        self._one_host = HostClient(
            self._names, self._read_hosts, self._guard, self._tokens, self._providers, self._client, self._retries
        )
        self._records = self._retries.hosts
        self._with_unused_login: set[RegistryHosts] = set()

    def is_trusted(self, registry: str) -> bool:
        """Return whether an option lists the registry, or it is Docker Hub.

        Any other registry may be controlled by the client that names it.
        """
        name = normal_registry(registry)
        return name in self._names.listed or name == docker_hub.NAME

    def check_requester(self, registry: str, requester: Requester) -> None:
        """Raise NotForPods if the requester is a pod, and `--pod-hosts` does not list the name `registry`."""
        if requester is Requester.POD:
            url = UpstreamUrl.parse(f"https://{normal_registry(registry)}", requester)
            self._guard.check_requester(url.origin, requester)

    async def node_secret(self, location: InRegistry) -> str | None:
        """Return a secret text that identifies the node credentials for `location`.

        Returns None for a pod's request, and if the node has neither `--registry-auth` nor a matching credential
        provider. Raises the errors of `urls`.
        """
        if location.requester is Requester.POD:
            return None
        urls = await self.urls(location)
        secrets = await self._static_secrets(location, urls)
        if providers := {one for url in urls for one in self._providers.identities(image_names(location, url))}:
            secrets = [*sorted(providers), *filter(is_own_secret, secrets)]
        return " ".join(secrets) or None

    async def can_log_in(self, location: InRegistry) -> bool:
        """Return whether this node has a credential for `location` that it can use now.

        A credential provider without a current password is not enough. Raises the errors of `urls`.
        """
        urls = await self.urls(location)
        if any(map(is_own_secret, await self._static_secrets(location, urls))):
            return True
        provided = (self._providers.cached(image_names(location, url)) for url in urls)
        return any(one.credentials and one.are_current for one in provided)

    async def awaits_provider(self, location: InRegistry) -> bool:
        """Return whether a credential provider matches `location`, but has not supplied a current password.

        Raises the errors of `urls`.
        """
        provided = [self._providers.cached(image_names(location, url)) for url in await self.urls(location)]
        return not all(one.are_current for one in provided)

    async def note_login_needed(self, location: InRegistry) -> None:
        """Record that an image needs a credential provider's password, so that a failure of the provider is reported.

        Call this method only if the need is known without a denial by the registry, because denials are recorded
        automatically. Raises the errors of `urls`.
        """
        for url in await self.urls(location):
            self._providers.note_needed(image_names(location, url))

    async def _static_secrets(self, location: InRegistry, urls: Sequence[UpstreamUrl]) -> list[str]:
        """Return the node's secrets for `urls` from `--registry-auth` and from the headers in `hosts.toml`."""
        repository = normal_repository(location.registry, location.repository)
        secrets = []
        for url in urls:
            secrets.append(await self._tokens.node_secret(LoginScope(location.registry, url, repository)))
            secrets += [value for _, value in url.headers]
        return list(filter(None, secrets))

    async def login_age_seconds(self, location: InRegistry) -> float:
        """Return the age of the remembered login that a request would use, or 0. Raises the errors of `urls`."""
        scopes = (self._one_host.scope(location, url)[0] for url in await self.urls(location))
        return max(map(self._tokens.age_seconds, scopes), default=0.0)

    async def rejects_password(self, location: BlobInRegistry | ManifestInRegistry) -> bool:
        """Log in for no repository, as `docker login` does, and return whether the registry responds with 401.

        Then it rejects the location's password itself, and not only its access to one repository.
        """
        for url in (await self.urls(location))[-1:]:
            scope, _ = self._one_host.scope(replace(location, login=Login(is_new=True)), url.api_root or url)
            try:
                await self._one_host.ask_as(
                    replace(scope, repository=""), sending(self._client.peek, {}), self._retries.once()
                )
            except PeerdError as error:
                cause = error.__cause__ or error  # The status of a token server is that of the cause.
                return isinstance(error, LoginDenied) and isinstance(cause, UpstreamDenied) and cause.status == 401
        return False

    async def renew_login(self, location: InRegistry) -> None:
        """Run the credential providers for `location` if their passwords are missing or expired, and wait for them.

        Requests to a registry never wait for a provider themselves. Raises the errors of `urls`.
        """
        if self._providers:
            for url in await self.urls(location):
                await self._providers.renew(image_names(location, url))

    async def urls(self, location: InRegistry) -> list[UpstreamUrl]:
        """Return the URL of `location` at each allowed host, in the order in which the hosts are asked.

        Raises the errors of `_hosts`.
        """
        urls = []
        for host in await self._hosts(location):
            with contextlib.suppress(UpstreamForbidden):  # `ask` raises this error if it gets as far as this host.
                urls.append(self._one_host.known_url(host, location))
        return urls

    async def manifest_stat(self, location: ManifestInRegistry) -> ManifestStat:
        """Return the digest, media type and size of the current manifest at `location`.

        This method sends HEAD, and then GET if the response to HEAD does not describe a manifest.
        """
        response = await self._ask_for_document("HEAD", location)
        # A registry without HEAD responds with 405 or 400. The proxies of Harbor and Nexus respond with 404 until the
        # first GET.
        if response.status == 200 and (stat := _stat_of_headers(response.headers)) is not None:
            return stat
        # The request has had its retries, and containerd gives up too.
        if response.status >= 500 and response.status != 501:
            raise failure(response, str(location))
        location = replace(location, login=replace(location.login, is_new=False))
        body, media_type = await self.manifest(location)
        algorithm = location.reference.algorithm if isinstance(location.reference, Digest) else "sha256"
        return ManifestStat(Digest.of(body, algorithm), media_type, len(body), body)

    async def manifest(self, location: ManifestInRegistry) -> tuple[bytes, str]:
        """Return the bytes of a manifest and its media type. The caller must check the bytes against the digest.

        Raises SourceLied if a response with status 200 contains no manifest, or contradicts its own
        `Docker-Content-Digest`.
        """
        response = await self._ask_for_document("GET", location)
        if 400 <= response.status < 500 and response.status not in (404, 408, 410):
            # Harbor responds with 412 for images with vulnerabilities, and other registries with 400 for an invalid
            # credential. These responses are denials, not outages.
            raise UpstreamDenied(failure_text(response, str(location)), status=response.status)
        body = _document(response, location)
        claimed = Digest.if_valid(response.headers.get(_DIGEST, "")) if isinstance(location.reference, str) else None
        expected = claimed if isinstance(location.reference, str) else location.reference
        try:
            media_type = manifest_type(body, response.headers.get("Content-Type", ""), expected)
        except NotAnImage as error:
            raise SourceLied(f"{location}: upstream answers 200, but not with a manifest: {error}") from error
        if claimed is not None and (found := Digest.of(body, claimed.algorithm)) != claimed:
            raise SourceLied(
                f"{location}: upstream sends a manifest with digest {found}, but its Docker-Content-Digest is {claimed}"
            )
        return body, media_type

    async def list_page(self, location: ListInRegistry) -> ListPage:
        """Return one page of tags or referrers. Raises ContentUnknown if the registry has no such list."""
        response = await self._ask_for_document("GET", location)
        body = _document(response, location)
        if not _has_field(body, "tags" if location.subject is None else "manifests"):
            # Many servers send a web page for any path that they do not know.
            raise ContentUnknown(f"upstream answers 200 for {location}, but not with a list")
        following = _NEXT_QUERY.search(response.headers.get("Link", ""))
        return ListPage(body, following[1] if following else None, response.headers.get("OCI-Filters-Applied"))

    async def _ask_for_document(self, method: str, location: ManifestInRegistry | ListInRegistry) -> UpstreamResponse:
        headers = _ACCEPT_LISTS if isinstance(location, ListInRegistry) else ACCEPT_MANIFESTS
        send = sending(partial(self._client.send, method, body_bytes_max=DOCUMENT_SIZE_MAX), headers)
        # Once a pull has begun, a manifest is worth the wait even for containerd: it saves other nodes the download.
        is_head = method == "HEAD"
        waits = isinstance(location, ListInRegistry) or location.attempt is Attempt.ONLY or not location.begins_pull
        budget = self._retries.begin(waits_if_limited=waits or not is_head)
        _, response = await self.ask(location, send, budget, is_head=is_head)
        return response

    async def ask(
        self, location: InRegistry, send: Send, budget: RetryBudget, *, is_head: bool = False
    ) -> tuple[Hop, UpstreamResponse]:
        """Send a request to the registry's hosts in order, as containerd does. Return the last hop and its response.

        With `is_head`, a 405 is returned without asking further hosts, so that the caller can repeat its HEAD as a GET.

        If the registry's `hosts.toml` is unreadable or has problems, a Bearer challenge is removed from the raised
        denial. Otherwise containerd on another node might send its pull secret to the token server with TLS settings
        that are meant for peerd, and may be too lax.

        Raises UpstreamDenied after a 401 or 403, and the errors of `redirects.ask` and `_hosts`.
        """

        async def search() -> tuple[Hop, UpstreamResponse]:
            return _result(await self._search(location, send, budget, is_head=is_head))

        try:
            return await self._records.watch(location.registry, location.requester, search())
        except LoginWanted:
            raise
        except UpstreamDenied as denial:
            if any(one.scheme == "bearer" for one in challenges(denial.challenge)):
                found = await self._read_hosts.get(location.registry)
                if found is None or found.problems:
                    denial.challenge = None
            raise

    async def _search(self, location: InRegistry, send: Send, budget: RetryBudget, *, is_head: bool) -> _Outcome:
        """Ask the hosts in order until one succeeds, and return its outcome. If all fail, return the failure to report.

        The search also ends at a host that rejects this node but might serve containerd, for example because the host
        wants a login. Going on could return an image that containerd would not have pulled, because a later host may
        have another image under the same tag. The same applies to a host that this node does not trust or may not ask.
        """
        *mirrors, last = await self._hosts(location)

        async def is_final(host: RegistryHost, budget: RetryBudget) -> bool:
            """Ask a mirror, record its outcome, and return whether the search ends there."""
            asking = self._ask_mirror(host, location, send, budget)
            outcomes[host] = outcome = await _outcome(asking)
            if self._lacks_headers(host, location) and not isinstance(outcome, UpstreamUnavailable):
                outcomes[host] = _without_login(outcome)
                return True
            return not _has_failed(outcome, (405,) if is_head else (), host)

        outcomes: dict[RegistryHost, _Outcome] = {}
        postponed = []  # Mirrors that are down or busy. They are waited for only if no other host helps.
        for host in mirrors:
            if self._is_dead(host):
                postponed.append(host)
            elif await is_final(host, self._retries.once()):
                return outcomes[host]
            elif isinstance(error := outcomes[host], UpstreamUnavailable) and error.retry_after_seconds is not None:
                postponed.append(host)
        outcomes[last] = await _outcome(self._ask_registry(last, location, send, budget))
        # A dead mirror must not make the registry's own 404 look like an outage.
        is_missing = _rank(outcomes[last]) == _NOT_FOUND and min(map(_rank, outcomes.values())) >= _NO_RESPONSE
        if is_missing or not _has_failed(outcomes[last], (400, 405, 416), last):
            return outcomes[last]
        # If a host has denied or rejected the request, do not wait for the postponed mirrors. If the denial came late,
        # the client would meanwhile be served from the cache, as in an outage.
        for host in postponed if min(map(_rank, outcomes.values())) >= _NO_RESPONSE else ():
            if host != last and await is_final(host, budget):
                return outcomes[host]
        return min(outcomes.values(), key=_rank)

    def _is_dead(self, mirror: RegistryHost) -> bool:
        return self._records.clock() < self._records.get(str(mirror.api)).outage.failed_at + _DEAD_SECONDS

    def _lacks_headers(self, mirror: RegistryHost, location: InRegistry) -> bool:
        """Return whether a request lacks the headers that `hosts.toml` has for a mirror, and has no other credential.

        They may be the node's credentials there. The response then does not show what containerd would get.
        """
        is_anonymous = not location.as_node and location.authorization is None
        return bool(mirror.headers) and (is_anonymous or not self._tokens.has_credentials)

    async def _hosts(self, location: InRegistry) -> Sequence[RegistryHost]:
        """Return the hosts to ask for `location`, in order. There is at least one.

        Raises:
            UpstreamForbidden: the options do not allow this registry, or do not allow it for pods.
            BadRequest: the registry's name is invalid.
            ContentUnknown: no host in `hosts.toml` has the capabilities for this request.
            UpstreamUnavailable: `hosts.toml` cannot be read in time, because the disk hangs.
        """
        name = normal_registry(location.registry)
        self.check_requester(name, location.requester)
        with self._guard.counting_refusals():
            self._names.base(name)
        found = RegistryHosts() if name in self._names.located else await self._read_hosts.get(location.registry)
        if found is None:
            raise UpstreamUnavailable(f"the hosts.toml for {name} cannot be read in time")
        self._warn_of_unused_login(name, found)
        if isinstance(location, ListInRegistry):  # Skip the mirrors, which list only what they have cached.
            return found.in_order[-1:]
        is_tag = isinstance(location, ManifestInRegistry) and isinstance(location.reference, str)
        if hosts := [host for host in found.in_order if host.pulls and (host.resolves or not is_tag)]:
            return hosts
        raise ContentUnknown(f"no host in the hosts.toml for {name} has the capabilities for {location}")

    def _warn_of_unused_login(self, name: str, hosts: RegistryHosts) -> None:
        has_login = any(header == "Authorization" for host in hosts.in_order for header, _ in host.headers)
        if has_login and not self._tokens.has_credentials and hosts not in self._with_unused_login:
            self._with_unused_login.add(hosts)
            log.warning(
                "the hosts.toml for %s has an Authorization header, which peerd uses only with "
                "--registry-auth: images that need it are not shared. That option lets all its clients pull them",
                name,
            )

    async def _ask_registry(
        self, host: RegistryHost, location: InRegistry, send: Send, budget: RetryBudget
    ) -> tuple[Hop, UpstreamResponse]:
        """Send a request to the last host, which is the registry itself. Raises UpstreamDown for an ingress's 404."""
        hop, response = await self._one_host.ask(host, location, send, budget)
        if response.status == 404 and not isinstance(location, ListInRegistry):
            url = (await self.urls(location))[-1]
            if await is_unrouted(self._client, url, hop, response):
                raise UpstreamDown(f"{url.origin} answers 404 even for /v2/, so the registry behind it is missing")
        return hop, response

    async def _ask_mirror(
        self, host: RegistryHost, location: InRegistry, send: Send, budget: RetryBudget
    ) -> tuple[Hop, UpstreamResponse]:
        """Send a request to a mirror, which is any host before the last, and record whether the mirror is down.

        The client's credential may be meant for another host. So the mirror gets the credential only after it has asked
        for a login with a 401.
        """

        async def watched(hop: Hop) -> UpstreamResponse:
            try:
                for _ in range(_LIMITED_TRIES):
                    response = await send(hop)
                    if response.status not in (408, 429) or "Retry-After" in response.headers:
                        break
            except UpstreamDown as error:
                if hop.url.registry == RegistryAt(location.registry, hop.url.origin):  # Not the target of a redirect.
                    self._records.note_failure(str(host.api), error)
                raise
            self._records.note_response(str(host.api))
            return response

        ask_host = partial(self._one_host.ask, host, send=watched, budget=budget, is_mirror=True)
        try:
            bare = replace(location, authorization=None)
            if PullToken.of(location.authorization):  # The mirror may show other images to an anonymous token.
                bare = with_login(bare, replace(login_of(location), stops_at_challenge=True))
            return await ask_host(bare)
        except UpstreamDenied as denial:
            if location.authorization is None or _has_failed(denial, (), host):
                raise
        return await ask_host(location)


async def _outcome(asking: Awaitable[tuple[Hop, UpstreamResponse]]) -> _Outcome:
    try:
        return await asking
    except (UpstreamDenied, UpstreamUnavailable) as error:
        return error


def _without_login(outcome: _Outcome) -> _Outcome:
    return outcome if isinstance(outcome, PeerdError) else (outcome[0], replace(outcome[1], lacked_login=True))


def _result(outcome: _Outcome) -> tuple[Hop, UpstreamResponse]:
    if isinstance(outcome, PeerdError):
        # Raise a copy. The original would be in a reference cycle with the frames that hold it.
        raise anew(outcome) from outcome
    return outcome


def _has_failed(outcome: _Outcome, repeated: Container[int], host: RegistryHost) -> bool:
    """Return whether `outcome` is a failure that containerd would also have at this host.

    Returns False for a success, and also in these cases:

    * The host has sent a 401, and containerd could log in: there is a challenge, or `hosts.toml` has headers for the
      host.
    * peerd does not trust the host's certificate, but containerd may trust it.
    * The status is in `repeated`. The caller then repeats the request in another form, such as GET instead of HEAD.
    """
    if isinstance(outcome, UpstreamDenied):
        return outcome.status != 401 or not (outcome.challenge or host.headers)
    if isinstance(outcome, UpstreamUnavailable):
        return not isinstance(outcome, UpstreamUntrusted)
    return outcome[1].status >= 300 and outcome[1].status not in repeated


def _rank(failed: _Outcome) -> int:
    """Return the rank of one host's failure. The failure with the lowest rank is reported.

    A denial must not look like an outage, and a mirror's 404 must not look like a deleted image.
    """
    if isinstance(failed, PeerdError):
        is_denial = isinstance(failed, UpstreamDenied) and not isinstance(failed, UpstreamBlocked)
        return _DENIED if is_denial else _NO_RESPONSE
    return _NOT_FOUND if failed[1].status in (404, 410) else _REJECTED if failed[1].status < 500 else _NO_RESPONSE


def _document(answer: UpstreamResponse, location: ManifestInRegistry | ListInRegistry) -> bytes:
    """Return the body of a successful response.

    Raises SourceLied if the body is encoded or too long, and the error from `failure` for any status but 200.
    """
    if answer.status != 200:
        raise failure(answer, str(location))
    refuse_encoded(answer.headers)
    if answer.body is None:
        advice = (
            "; request smaller pages with ?n="
            if isinstance(location, ListInRegistry)
            else ", which no manifest may have"
        )
        raise SourceLied(f"{location} has more than {DOCUMENT_SIZE_MAX} bytes{advice}")
    return answer.body


def _stat_of_headers(headers: Mapping[str, str]) -> ManifestStat | None:
    """Return a manifest's digest, media type and size from the headers of a response to HEAD.

    Returns None if the body is encoded, or if a header is missing or does not fit a manifest, as in the response for a
    login page.
    """
    digest = Digest.if_valid(headers.get(_DIGEST, ""))
    media_type = plain_type(headers.get("Content-Type", ""))
    try:
        refuse_encoded(headers)  # The length would be that of the encoded bytes.
        size = content_length(headers)
    except SourceLied:
        return None
    if digest is None or media_type not in DOCUMENT_TYPES or size is None or not 0 < size <= DOCUMENT_SIZE_MAX:
        return None
    return ManifestStat(digest, media_type, size)


def _has_field(data: bytes, name: str) -> bool:
    try:
        document = parsed(data.decode("utf-8", "replace"))
    except ValueError:
        return False
    return isinstance(document, dict) and name in document
