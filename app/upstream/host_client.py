"""Sends a request to one host of a registry: finds the host's API, and logs in with the location's identity.

That is the client's credential, the node credential (`as_node`), or none. `app.access` chooses the identity, and
`registry` chooses the hosts.
"""

from dataclasses import dataclass, replace
from functools import partial
from urllib.parse import urlencode, urlsplit

from app.concurrency.reloading import Reloading
from app.content.location import BlobInRegistry, InRegistry, ListInRegistry, Login, ManifestInRegistry
from app.content.manifest_document import (
    ACCEPT,
)
from app.content.opening import FIRST_BYTE
from app.content.pull_token import PullToken
from app.content.requester import Requester
from app.errors import (
    LoginDenied,
    LoginWanted,
    NodeNotLoggedIn,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamForbidden,
    UpstreamUnavailable,
)
from app.settings.registry_hosts import RegistryHost, RegistryHosts
from app.upstream.api_root import ApiLikelihood, ApiRoots, api_roots
from app.upstream.auth.credentials import Credential
from app.upstream.auth.providers import Provided, Providers
from app.upstream.auth.token import LogIns, LoginScope, Tokens, token_server
from app.upstream.config import RegistryNames, is_host_of, normal_registry, normal_repository
from app.upstream.firewalls import is_blocked
from app.upstream.messages import Hop, Send, UpstreamResponse, blocked_text, failure_text, sending
from app.upstream.policy.guard import Guard
from app.upstream.policy.url import UpstreamUrl
from app.upstream.redirects import ask
from app.upstream.retry import RetryBudget, RetryPolicy
from app.upstream.transport.async_client import ControlClient

ACCEPT_MANIFESTS = {"Accept": f"{ACCEPT}, */*;q=0.1"}


@dataclass(eq=False, repr=False)
class HostClient:
    """Asks a registry's own host, or one of its mirrors. The arguments are those of `Registries`."""

    _names: RegistryNames
    _read_hosts: Reloading[str, RegistryHosts]
    _guard: Guard
    _tokens: Tokens
    _providers: Providers
    _client: ControlClient
    _retries: RetryPolicy

    def __post_init__(self) -> None:
        self._api_roots = ApiRoots(self._retries.clock)

    async def ask(
        self, host: RegistryHost, location: InRegistry, send: Send, budget: RetryBudget, *, is_mirror: bool = False
    ) -> tuple[Hop, UpstreamResponse]:
        """Send a request to one host. If the root URL of the host's API is not known, find it first."""
        roots = self._roots(host, location)
        ask_at = partial(self._ask_at, is_mirror=is_mirror)
        root = self._api_roots.known(roots)
        if root is None:
            # Request a range only of blobs, which are large. Artifactory responds with 400 to a request for a range of
            # a manifest.
            headers = FIRST_BYTE if isinstance(location, BlobInRegistry) else ACCEPT_MANIFESTS
            send_probe = sending(self._client.peek, headers)
            probed = with_login(location, Login())

            async def probe(root: str) -> ApiLikelihood:
                try:
                    url = self._url(host, root, location)
                    budget = self._retries.begin(quick_retries=0)
                    _, response = await ask_at(probed, url, send_probe, budget)
                except UpstreamDenied:
                    return ApiLikelihood.NEEDS_LOGIN
                except UpstreamUnavailable:
                    return ApiLikelihood.BUSY
                except UpstreamForbidden:
                    return ApiLikelihood.NONE
                return ApiLikelihood.of(response)

            root = await self._api_roots.find(roots, probe)
        try:
            hop, response = await ask_at(location, self._url(host, root, location), send, budget)
        except LoginWanted:
            raise
        except UpstreamDenied:
            self._api_roots.recheck(roots)
            raise
        if ApiLikelihood.of(response) is not ApiLikelihood.FOUND:
            self._api_roots.recheck(roots)
        return hop, response

    def known_url(self, host: RegistryHost, location: InRegistry) -> UpstreamUrl:
        """Return the URL of `location` at a host, without a request to find its API. Raises UpstreamForbidden."""
        roots = self._roots(host, location)
        return self._url(host, self._api_roots.known(roots) or roots[0], location)

    async def _ask_at(
        self, location: InRegistry, url: UpstreamUrl, send: Send, budget: RetryBudget, *, is_mirror: bool
    ) -> tuple[Hop, UpstreamResponse]:
        """Send a request to `url`, with the location's identity.

        The node may still be waiting for a password from a credential provider, and have no other credential. A denial
        is then raised as NodeNotLoggedIn, and any other response has `lacked_login` set, because the same request may
        succeed once the password has arrived.
        """
        scope, provided = self.scope(location, url)
        scope, url = replace(scope, is_mirror=is_mirror), scope.url
        has_login = provided.are_current or bool(url.headers) or await self._tokens.has_entry(scope)
        try:
            hop, response = await self.ask_as(scope, send, budget)
        except UpstreamBlocked, LoginWanted:
            raise
        except UpstreamDenied as denial:
            # A registry may deny lists to all clients.
            if not (provided.are_current or isinstance(location, ListInRegistry)):
                self._providers.note_needed(image_names(location, url))
            if has_login:
                raise
            raise NodeNotLoggedIn.after(denial) from denial
        return hop, response if has_login else replace(response, lacked_login=True)

    def scope(self, location: InRegistry, url: UpstreamUrl) -> tuple[LoginScope, Provided]:
        """Return how to log in at the host of `url`, and what the credential providers have for it."""
        repository = normal_repository(location.registry, location.repository)
        as_node = location.as_node and location.requester is Requester.NODE
        url = url if as_node else replace(url, headers=())
        credential, login = None if as_node else location.authorization, login_of(location)
        if not _takes_pull_secrets(location.registry, url):
            credential = None if PullToken.of(credential) else credential
            login = replace(login, stops_at_challenge=False)
        provided = self._providers.cached(image_names(location, url)) if as_node else Provided()
        scope = LoginScope(location.registry, url, repository, credential, as_node, provided.credentials, login)
        return scope, provided

    async def ask_as(self, scope: LoginScope, send: Send, budget: RetryBudget) -> tuple[Hop, UpstreamResponse]:
        """Send a request with the credentials of `scope`, log in if necessary, and follow redirects.

        Raises UpstreamDenied with the registry's own challenge even if another host denied the request, because the
        client can log in only at the registry.
        """
        if scope.login.is_for_verdict:
            budget.asks_anew = True
        log_in = LogIns(self._tokens, self._guard, budget, first=scope.url.origin, scope=scope)
        try:
            hop = await log_in.first_hop(scope)
            hop, response = await ask(hop, send, guard=self._guard, budget=budget, log_in=log_in, by_registry=True)
        except UpstreamDenied as error:
            # A token server has denied the login, which applies to the whole repository. So report 401, although
            # ghcr.io responds with 403 for private repositories.
            kind = LoginDenied if type(error) is UpstreamDenied else type(error)
            raise _denial(kind, str(error), 401, scope, log_in) from error
        if response.status == 404 and scope.as_node:
            # The 404 may hide that the token was issued without access, which the node may have gained since.
            self._tokens.forget(scope)
        if response.status not in (401, 403):
            return hop, response
        may_be_blocked = response.status == 403 and not await self._needs_headers(scope)
        if may_be_blocked and await is_blocked(self._client, scope.url, hop, response):
            raise UpstreamBlocked(blocked_text(hop.url), status=403)
        # Not the whole URL: other clients may get this error too, and a folder of `--registry` may be a token.
        text = failure_text(response, f"{scope.url.origin}/{scope.repository}")
        wants_token = token_server(response.headers.get("WWW-Authenticate")) is not None
        is_login = response.status == 401 and Credential.from_basic(hop.authorization) and not wants_token
        raise _denial(LoginDenied if is_login else UpstreamDenied, text, response.status, scope, log_in)

    async def _needs_headers(self, scope: LoginScope) -> bool:
        """Return whether the registry's `hosts.toml` has headers for any host, or could not be read in time.

        A gateway that checks such headers responds with 403 to all requests without them. That is a real denial,
        although it looks like a firewall's response.
        """
        found = await self._read_hosts.get(scope.registry) if scope.registry is not None else None
        return found is None or any(host.headers for host in found.in_order)

    def _roots(self, host: RegistryHost, location: InRegistry) -> tuple[str, ...]:
        return api_roots(self._names.base(location.registry)) if host.api is None else (host.api,)

    def _url(self, host: RegistryHost, root: str, location: InRegistry) -> UpstreamUrl:
        repository = normal_repository(location.registry, location.repository)
        match location:
            case BlobInRegistry():
                tail = f"blobs/{location.digest}"
            case ManifestInRegistry():
                tail = f"manifests/{location.reference}"
            case ListInRegistry():
                tail = f"{location.path}?{location.query}" if location.query else location.path
        if host.api is not None and normal_registry(urlsplit(root).netloc) != normal_registry(location.registry):
            tail += f"{'&' if '?' in tail else '?'}{urlencode({'ns': location.registry})}"  # As containerd does.
        checked = self._guard.url if host.api is None else self._guard.mirror_url
        url = checked(f"{root}/{repository}/{tail}", location.requester).at_registry(location.registry, is_pull=True)
        if location.requester is Requester.POD:
            if url.origin != self._names.base(location.registry).origin:
                # A mirror may give nodes content that the registry does not give to all clients, so `--pod-hosts` must
                # list the mirror too.
                self._guard.check_requester(url.origin, url.requester)
            return url
        # The headers in `hosts.toml` may be credentials. Send them only with `--registry-auth`, by which the operator
        # has agreed that all clients may use the node's credentials.
        return replace(url, headers=host.headers) if self._tokens.has_credentials else url


def login_of(location: InRegistry) -> Login:
    """Return how a request logs in."""
    return Login() if isinstance(location, ListInRegistry) else location.login


def with_login(location: InRegistry, login: Login) -> InRegistry:
    """Return a location that logs in as `login` says, unless it is a list."""
    return location if isinstance(location, ListInRegistry) else replace(location, login=login)


def image_names(location: InRegistry, url: UpstreamUrl) -> tuple[str, str]:
    """Return the two names of the image that a credential provider may match, each as `host/repository`.

    The first name has the host of `url`, which may be a mirror. The second has the registry's name. The entries of
    `--registry-auth` are searched in the same order.
    """
    repository = normal_repository(location.registry, location.repository)
    return f"{url.netloc}/{url.repository}", f"{normal_registry(location.registry)}/{repository}"


def _takes_pull_secrets(registry: str | None, url: UpstreamUrl) -> bool:
    """Return whether containerd's pull secret for `registry` may be used at the host of `url`.

    It may be used at two kinds of hosts, where containerd itself would log in:

    * a host that `hosts.toml` lists. Such a URL is recognized by `url.referrer == url.origin`.
    * the registry's own host. Any IP address is taken to be that host, except for Docker Hub.
    """
    return url.referrer == url.origin or (registry is not None and is_host_of(registry, url.origin.host))


def _denial(kind: type[UpstreamDenied], text: str, status: int, scope: LoginScope, log_in: LogIns) -> UpstreamDenied:
    """Return the error for a denied request, with the registry's challenge for the client.

    The challenge is left out if containerd's pull secret must not be used at this host, because it would invite
    containerd to send the secret.
    """
    challenge = log_in.challenge if _takes_pull_secrets(scope.registry, scope.url) else None
    return kind(text, status=status, challenge=challenge, redirected_to=log_in.redirected_to)
