"""Decides which hosts and addresses peerd may send requests to, also after DNS and after each redirect.

A host is allowed if an option lists it (`--upstream-allow`, `--registry`, `--hosts`, `--hub`). Without
`--upstream-deny-unlisted`, all public addresses are allowed too. Any client on this node can put any URL after
`/blobs/`, and any server can redirect anywhere. Without this guard, clients and servers could reach everything that
this node can reach.

Registries in private networks have their blobs and token servers on other private hosts, which no option lists. A
registry refers this node to such a host by a redirect or a challenge. The host is then allowed for that one request,
provided that an option lists the registry and the registry itself has a private address. Likewise, the hosts in
containerd's `hosts.toml` for a registry are allowed only in requests for that registry. `--upstream-deny-unlisted`
turns off both of these exceptions.

For a pod's request under `/v2` or `/blobs`, `--pod-hosts` must list each host as well, and no registry can refer the
request to a private host.

`UpstreamPolicy` decides, without I/O. `Guard` resolves names and returns the addresses that it has checked. Connections
use only these addresses and do not ask DNS again, because a second lookup may return other addresses (DNS rebinding).
Behind a proxy, only the host in the URL can be checked, because the proxy resolves it.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Self

from app.content.file_headers import for_other_origin
from app.content.requester import Requester
from app.errors import BadRequest, NotForPods, UpstreamForbidden, UpstreamUnavailable
from app.settings.values import split_host_port
from app.upstream.policy.addresses import is_allowed_by_name, is_private, is_public
from app.upstream.policy.proxies import Proxies, Proxy
from app.upstream.policy.url import Address, Origin, Resolve, UpstreamUrl, literal

# Names that do not exist on the Internet: RFC 6761 (localhost), RFC 6762 (local), RFC 8375 (home.arpa), ICANN's
# resolution 2024.07.29.06 (internal: Google's metadata service is metadata.google.internal), and names with a single
# label.
_PRIVATE_NAME = re.compile(r"[^.]+|(?:.*\.)?(?:localhost|local|internal|localdomain|home\.arpa|intranet|lan|corp|home)")
# How many of a name's addresses are tried, of IPv4 and of IPv6 each, because a whole family may be unreachable.
_ADDRESSES_MAX = 4


@dataclass(frozen=True, slots=True)
class HostPattern:
    """A pattern in `--upstream-allow` or `--pod-hosts`: either a host with wildcards, or a network.

    Hosts look like `*.corp.example`, `10.1.*:8080` or `[::1]:*`, with `*` and `?` as in a shell. A pattern without a
    port matches any port. A pattern that looks like an address matches only addresses. Otherwise `10.1.*` would allow
    the name `10.1.evil.example`, with any address that its owner chooses.

    A network, such as `10.0.0.0/8`, matches any port. It never matches link-local or multicast addresses, or cloud
    metadata services.
    """

    host: str
    port: str
    network: IPv4Network | IPv6Network | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a pattern. Raises ValueError if `text` is invalid."""
        with suppress(ValueError):
            if "/" in text:
                return cls(text, "*", ip_network(text))
            host, port = split_host_port(text)
            if re.fullmatch(r"[^/@\s]+", host) and (port is None or re.fullmatch(r"[0-9*?]+", port)):
                return cls(host.lower().removesuffix("."), port or "*")
        raise ValueError(
            f"{text!r} is not a host pattern; expected a network, or host, host:port or [address]:port, "
            "with * and ? as wildcards"
        )

    def includes(self, address: Address) -> bool:
        """Return whether this pattern is a network that allows `address`. The host name does not matter."""
        return self.network is not None and address in self.network and is_allowed_by_name(address)

    def matches(self, host: str, port: int) -> bool:
        """Return whether this pattern matches `host` (spelled as in `Origin.host`) and `port`."""
        if self.network is not None:
            return (address := literal(host)) is not None and self.includes(address)
        if re.fullmatch(r"[0-9.:*?]*[0-9:][0-9.:*?]*", self.host) and literal(host) is None:
            return False
        return _glob(self.host, host) and _glob(self.port, str(port))


@dataclass(frozen=True, slots=True)
class UpstreamPolicy:
    """Decides which hosts and addresses are allowed, without any I/O.

    Attributes:
        allow: `--upstream-allow`.
        option_hosts: the hosts and ports in `--registry`, `--hosts` and `--hub`, which are always allowed.
        deny_unlisted: `--upstream-deny-unlisted`. If set, even a public host must be in `allow` or `option_hosts`.
        pod_hosts: `--pod-hosts`.
    """

    allow: tuple[HostPattern, ...] = ()
    option_hosts: frozenset[tuple[str, int]] = frozenset()
    deny_unlisted: bool = False
    pod_hosts: tuple[HostPattern, ...] = ()

    def lists_upstream(self, origin: Origin) -> bool:
        """Return whether `--registry`, `--hosts` or `--hub` lists the host and port of `origin`."""
        return (origin.host, origin.port) in self.option_hosts

    def with_mirror(self, origin: Origin) -> Self:
        """Return the policy for requests to `origin`, a mirror in containerd's `hosts.toml`.

        The mirror is allowed as if `--registry` listed it. The policy stays unchanged with `--upstream-deny-unlisted`,
        or if the mirror has a forbidden address, such as that of a metadata service.
        """
        address = literal(origin.host)
        if self.deny_unlisted or (address is not None and not is_allowed_by_name(address)):
            return self
        return replace(self, option_hosts=self.option_hosts | {(origin.host, origin.port)})

    def is_listed(self, host: str, port: int) -> bool:
        """Return whether an option lists `host` with this `port`, by name or by a pattern."""
        return (host, port) in self.option_hosts or any(pattern.matches(host, port) for pattern in self.allow)

    def check_host(self, host: str, port: int, *, is_referred: bool = False) -> None:
        """Raise UpstreamForbidden if `host` can be ruled out without a DNS lookup.

        `is_referred` allows `host` to be a private address. It is set if a configured registry has sent this node to
        `host`, by a redirect or a login challenge.
        """
        if self.is_listed(host, port):
            return
        address = literal(host)
        if self.deny_unlisted:
            raise UpstreamForbidden(f"{host}:{port} is not listed{_advice(host, port, address)}", reason="host")
        if address is not None and not is_public(address) and not (is_referred and is_private(address)):
            raise UpstreamForbidden(f"{host} is not a public address{_advice(host, port, address)}", reason="address")

    def check_requester(self, origin: Origin, requester: Requester) -> None:
        """Raise NotForPods if the requester is a pod, and `--pod-hosts` does not list `origin`.

        A pod's request must also pass all other checks.
        """
        if requester is Requester.POD and not any(one.matches(origin.host, origin.port) for one in self.pod_hosts):
            raise NotForPods(
                f"{origin.authority} is not among the hosts that pods may use, in --pod-hosts (Helm: peerd.podHosts)",
                reason="host",
            )

    def check_proxied_name(self, host: str, port: int) -> None:
        """Raise UpstreamForbidden if `host` is an unlisted name that cannot be public, such as `db.internal`.

        This check is for requests through a proxy. The proxy resolves the name, so this node cannot check the address.
        """
        if not self.is_listed(host, port) and literal(host) is None and _PRIVATE_NAME.fullmatch(host):
            raise UpstreamForbidden(f"{host} is a private host name{_advice(host, port, None)}", reason="host")

    def allowed_addresses(
        self, host: str, port: int, addresses: Sequence[Address], *, may_be_private: bool = False
    ) -> tuple[Address, ...]:
        """Return the first few allowed `addresses` of `host`. Raises UpstreamForbidden if there are none.

        `may_be_private` allows private addresses too. It is set if a configured registry in a private network has sent
        this node to `host`, by a redirect or a login challenge.
        """
        self.check_host(host, port, is_referred=may_be_private)
        if not self.is_listed(host, port):
            allowed = tuple(
                one
                for one in addresses
                if is_public(one)
                or (may_be_private and is_private(one))
                or any(pattern.includes(one) for pattern in self.allow)
            )
        elif literal(host) is not None:
            return tuple(addresses)
        else:
            allowed = tuple(address for address in addresses if is_allowed_by_name(address))
        if not allowed:
            raise UpstreamForbidden(
                f"{host} resolves to {addresses[0]}, which is not a public address{_advice(host, port, addresses[0])}",
                reason="address",
            )
        return _first_of_each_family(allowed)


@dataclass(frozen=True, slots=True)
class Guard:
    """Applies the policy to every URL and every connection to an upstream.

    Attributes:
        policy: which hosts are allowed.
        proxies: from `HTTP_PROXY` and similar variables. Behind a proxy, only the host in the URL is checked, because
            the proxy resolves it.
        on_refused: called with the reason whenever a request is refused, for `peerd_upstream_refused_total`.
        resolve: looks up a host name, like `DnsLookups.addresses`.
    """

    policy: UpstreamPolicy
    proxies: Proxies
    on_refused: Callable[[str], None]
    resolve: Resolve

    def url(self, text: str, requester: Requester) -> UpstreamUrl:
        """Parse and check a client's URL, and return it. Never blocks. Raises BadRequest or UpstreamForbidden."""
        with self.counting_refusals():
            return self._checked(UpstreamUrl.parse(text, requester))

    def mirror_url(self, text: str, requester: Requester) -> UpstreamUrl:
        """Parse and check a URL as `url` does, but for a host that containerd's `hosts.toml` lists."""
        with self.counting_refusals():
            url = UpstreamUrl.parse(text, requester)
            return self._checked(replace(url, referrer=url.origin))

    def check_requester(self, origin: Origin, requester: Requester) -> None:
        """Call `UpstreamPolicy.check_requester`, and count the request if it is refused."""
        with self.counting_refusals():
            self.policy.check_requester(origin, requester)

    def redirected(self, url: UpstreamUrl, location: str, *, by_registry: bool = False) -> UpstreamUrl:
        """Return the absolute URL for `location`, which is the target of a redirect or a token server's URL.

        `location` may be relative to `url`. `by_registry` means that `url` belongs to a registry's API, and is not a
        URL that a client chose. A configured registry is trusted more than other servers: it may send this node to a
        private host that no option lists.

        Never blocks. Raises UpstreamForbidden if the target is forbidden, and UpstreamUnavailable if `location` is
        invalid.
        """
        with self.counting_refusals():
            try:
                target = replace(url.redirected(location), registry=url.registry)
            except BadRequest as error:
                raise UpstreamUnavailable(f"{url.origin} redirects to an invalid URL: {error}") from error
            if target.origin == url.origin:
                return self._checked(replace(target, referrer=url.referrer, headers=url.headers))
            self.policy.check_requester(target.origin, url.requester)
            if not by_registry:
                target = replace(target, headers=for_other_origin(url.headers))
            elif (
                url.requester is Requester.NODE
                and self._policy_for(url).lists_upstream(url.origin)
                and not self.is_listed(target)
            ):
                target = replace(target, referrer=url.origin)
            return self._checked(target)

    def proxy_for(self, url: UpstreamUrl) -> Proxy | None:
        """Return the proxy for requests to `url`, or None for a direct connection."""
        return self.proxies.proxy_for(url.origin)

    def is_listed(self, url: UpstreamUrl) -> bool:
        """Return whether an option lists the host of `url`."""
        return self.policy.is_listed(url.origin.host, url.origin.port)

    async def addresses(self, host: str, port: int, referrer: Origin | None = None) -> tuple[Address, ...]:
        """Return the allowed addresses of `host`, best first. There is at least one.

        `referrer` is the registry that has sent this node to `host` by a redirect or a login challenge, if any. If that
        registry has a private address, `host` may have one too.

        Raises:
            UpstreamForbidden: no address is allowed.
            UpstreamDown: the name has no address, or DNS does not respond.
        """
        policy = self.policy
        if referrer is not None and (referrer.host, referrer.port) == (host, port):
            policy = policy.with_mirror(referrer)
            referrer = None
        with self.counting_refusals():
            policy.check_host(host, port, is_referred=referrer is not None)
            found = await self._resolved(host, port)
            may_be_private = referrer is not None and any(map(is_private, found)) and await self._is_private(referrer)
            return policy.allowed_addresses(host, port, found, may_be_private=may_be_private)

    async def proxy_addresses(self, proxy: Proxy) -> tuple[Address, ...]:
        """Return the addresses of a proxy, best first. All are allowed, because the operator has set the proxy."""
        return _first_of_each_family(await self._resolved(proxy.origin.host, proxy.origin.port))

    @contextmanager
    def counting_refusals(self) -> Iterator[None]:
        """Report an UpstreamForbidden that is raised in this block to `on_refused`, and raise it again.

        Other modules use this block for their own rules. Do not nest it, or the error is counted twice.
        """
        try:
            yield
        except UpstreamForbidden as refusal:
            self.on_refused(refusal.reason)
            raise

    async def _is_private(self, registry: Origin) -> bool:
        return any(map(is_private, await self._resolved(registry.host, registry.port)))

    async def _resolved(self, host: str, port: int) -> Sequence[Address]:
        if (address := literal(host)) is not None:
            return [address]
        return await self.resolve(host, port)

    def _policy_for(self, url: UpstreamUrl) -> UpstreamPolicy:
        return self.policy.with_mirror(url.origin) if url.referrer == url.origin else self.policy

    def _checked(self, url: UpstreamUrl) -> UpstreamUrl:
        policy = self._policy_for(url)
        proxy = self.proxy_for(url)
        policy.check_host(url.origin.host, url.origin.port, is_referred=url.referrer is not None and proxy is None)
        if proxy is not None:
            policy.check_proxied_name(url.origin.host, url.origin.port)
        return url


def _advice(host: str, port: int, address: Address | None) -> str:
    """Return the end of an error message, which says how to allow a host.

    Any client can cause such a message. So the advice is empty for addresses that should never be allowed, such as
    those of metadata services.
    """
    if address is not None and not is_allowed_by_name(address):
        return ""
    return f"; to let all clients reach it, add --upstream-allow {f'[{host}]' if ':' in host else host}:{port}"


def _first_of_each_family(addresses: Sequence[Address]) -> tuple[Address, ...]:
    """Return the first few IPv4 addresses and the first few IPv6 addresses, in their original order."""
    first = [[one for one in addresses if one.version == version][:_ADDRESSES_MAX] for version in (4, 6)]
    return tuple(one for one in addresses if any(one in family for family in first))


def _glob(pattern: str, text: str) -> bool:
    """Return whether `text` matches a pattern with `*` and `?`. Unlike in a shell, brackets are literal."""
    expression = "".join({"*": ".*", "?": "."}.get(character) or re.escape(character) for character in pattern)
    return re.fullmatch(expression, text) is not None
