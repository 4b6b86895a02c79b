"""Parses and validates URLs of upstreams, and preserves the bytes of their paths and queries.

The parsers of libraries change escapes (`%2b` becomes `%2B`), drop tabs, and sort or re-encode queries. This breaks
signatures, or lets the guard check another host than the one that gets the request. So this module splits the text with
the generic expression of RFC 3986.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv6Address
from typing import Self

import idna

from app.content.requester import Requester
from app.errors import BadRequest, UpstreamForbidden
from app.settings.values import split_host_port

# Enough for a signed URL with a session token (about 2 KiB for S3). nginx refuses request lines beyond 8 KiB, IIS
# beyond 16 KiB, and Go's server beyond 1 MiB.
URL_LENGTH_MAX = 16 * 1024

# RFC 3986, appendix B, for URLs with a scheme.
_PARTS = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([^/?#]*)([^?#]*)(\?[^#]*)?(?:#.*)?")
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:")
# The same for a URL that may be relative, so that all components are optional.
_REFERENCE = re.compile(r"(?:([A-Za-z][A-Za-z0-9+.-]*):)?(?://([^/?#]*))?([^?#]*)(\?[^#]*)?(?:#.*)?", re.DOTALL)
# Characters that browsers escape in both path and query (WHATWG URL, "query percent-encode set").
_TO_ESCAPE = re.compile(r"[^\x21-\x7e]|[\"<>]")
# A request target may contain only visible ASCII (RFC 9112, section 3.2). A space or a line end would terminate it.
_UNSENDABLE = re.compile(r"[^\x21-\x7e]")
# RFC 952 and 1123, plus underscores, which real names contain. No percent-encoding, because resolvers do not decode it.
_NAME = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?:\.(?!-)[a-z0-9_-]{1,63})*")
# Hosts that inet_aton(3), and so getaddrinfo(3), may read as an IPv4 address ("ends in a number" in WHATWG URL, host
# parsing).
_ENDS_IN_NUMBER = re.compile(r"(?:.*\.)?(?:[0-9]+|0x[0-9a-f]*)")
_PORT = re.compile(r"[0-9]{1,5}")

DEFAULT_PORT = {"http": 80, "https": 443}

Address = IPv4Address | IPv6Address

Resolve = Callable[[str, int], Awaitable[Sequence[Address]]]
"""Returns the addresses of a host and port."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Scheme, host and port (RFC 6454). A credential is valid for one origin.

    `host` is lower case, and an IPv6 address has no brackets.
    """

    scheme: str
    host: str
    port: int

    @property
    def authority(self) -> str:
        """Host and port, as in a URL."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}"


@dataclass(frozen=True, slots=True)
class RegistryAt:
    """A registry's name as clients write it, and the server at which this node reaches the registry.

    `is_pull` says whether the request may present the node's TLS client certificate. It is False for a pod's request,
    and for a `/blobs/<URL>` request whose URL is not a registry blob.
    """

    name: str
    origin: Origin
    is_pull: bool = True


@dataclass(frozen=True, slots=True)
class UpstreamUrl:
    """An absolute `http` or `https` URL.

    Attributes:
        origin: the server to connect to.
        netloc: host and port as in the original text, for `Host`, which some signatures include.
        target: path and query as in the original text, for the request line. Hidden in `repr`, because it may contain a
            signature.
        requester: for whom the URL is requested: the node and its local clients, or a pod.
        referrer: the reason why this URL may have a private address (see `guard`). It is the origin of a configured
            registry that has named the URL in a redirect or a challenge, or the URL's own origin if containerd's
            `hosts.toml` lists that host. None in all other cases.
        registry: the registry whose TLS settings apply (see `trust`). The URL belongs to that registry's API, or is the
            target of its redirect, or is its token server. None for a client's URL at any other host.
        headers: additional headers for each request. A redirect to another origin drops the headers that may be secret.
    """

    origin: Origin
    netloc: str
    target: str = field(repr=False)
    requester: Requester
    referrer: Origin | None = None
    registry: RegistryAt | None = None
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    @classmethod
    def parse(cls, text: str, requester: Requester) -> Self:
        """Parse an absolute URL.

        Raises:
            BadRequest: the URL is invalid, or has characters that a request line cannot contain.
            UpstreamForbidden: the URL has another scheme, user information, or a host that some programs read as an
                address and others as a name.
        """
        if len(text) > URL_LENGTH_MAX:
            raise BadRequest(f"the URL has {len(text)} characters; the maximum is {URL_LENGTH_MAX}")
        if _UNSENDABLE.search(text):
            raise BadRequest("the URL contains a space, a control character or a non-ASCII character; escape it as %XX")
        if not _SCHEME.match(text):
            raise BadRequest("this is not an absolute URL; expected https://… or http://…")
        parts = _PARTS.fullmatch(text)
        if parts is None or parts[1].lower() not in DEFAULT_PORT:
            raise UpstreamForbidden("only http:// and https:// URLs are allowed", reason="scheme")
        scheme, netloc, path, query = parts[1].lower(), parts[2], parts[3], parts[4] or ""
        return cls(_origin(scheme, netloc), netloc, (path or "/") + query, requester)

    def at_registry(self, name: str, *, is_pull: bool) -> Self:
        """Return this URL, marked as belonging to the registry `name`, so that the registry's TLS settings apply.

        With `is_pull`, requests to the URL may present the node's TLS client certificate, unless the requester is a
        pod.
        """
        return replace(self, registry=RegistryAt(name, self.origin, is_pull and self.requester is Requester.NODE))

    def redirected(self, location: str) -> Self:
        """Return the target of a redirect from this URL with `Location: <location>` (RFC 9110, section 10.2.2).

        Invalid characters are escaped, as in browsers, curl and Go. Existing escapes are unchanged, because a signature
        may include them. `location` has one character for each byte (Latin-1).

        Raises the same errors as `parse`.
        """
        scheme, netloc, path, query = _REFERENCE.fullmatch(location).groups()  # type: ignore[union-attr]  # It matches any text.
        if scheme is not None and netloc is None:
            return self.parse(location, self.requester)
        if netloc is None:
            netloc = self.netloc
            base, question_mark, base_query = self.target.partition("?")
            if not path:
                path = base
                query = f"{question_mark}{base_query}" if query is None else query
            elif not path.startswith("/"):
                path = base[: base.rindex("/") + 1] + path
        target = _escaped(_without_dots(path) + (query or ""))
        return self.parse(f"{scheme or self.origin.scheme}://{_ascii(netloc)}{target}", self.requester)

    @property
    def repository(self) -> str:
        """The repository in this URL (distribution-spec, "Pull"); the whole path if it is not a registry's URL."""
        path = self.target.partition("?")[0]
        repository, *reference = path.partition("/v2/")[2].rsplit("/", 2)
        is_reference = len(reference) == 2 and reference[0] in ("blobs", "manifests") and reference[1]
        return repository if repository and is_reference else path.strip("/")

    @property
    def api_root(self) -> UpstreamUrl | None:
        """The URL of `/v2/` at this URL's registry, which concerns no repository; None if it is no registry's URL."""
        prefix, api, _ = self.target.partition("/v2/")
        return replace(self, target=prefix + api) if api else None

    def __str__(self) -> str:
        return f"{self.origin.scheme}://{self.netloc}{self.target}"


def _escaped(target: str) -> str:
    return _TO_ESCAPE.sub(lambda character: f"%{ord(character[0]):02X}", target)


def _without_dots(path: str) -> str:
    """Resolve the `.` and `..` segments of `path` (RFC 3986, section 5.2.4)."""
    segments = path.split("/")
    resolved: list[str] = []
    for segment in segments[1:]:
        if segment == "..":
            resolved = resolved[:-1]
        elif segment != ".":
            resolved.append(segment)
    if segments[-1] in (".", ".."):
        resolved.append("")
    return "/".join([segments[0], *resolved])


def _ascii(netloc: str) -> str:
    """Return the host and port of a `Location`, with a non-ASCII name encoded for DNS (UTS 46). Raises BadRequest."""
    if netloc.isascii():
        return netloc
    host, colon, port = netloc.partition(":")
    try:
        return idna.encode(host.encode("latin-1").decode(), uts46=True).decode() + colon + port
    except UnicodeError:
        raise BadRequest("the URL's host is not a valid name") from None


def literal(host: str) -> Address | None:
    """Return an `Origin.host` as an IP address, or None if it is a host name."""
    if ":" in host:
        return IPv6Address(host)
    return IPv4Address(host) if _ENDS_IN_NUMBER.fullmatch(host) else None


def _origin(scheme: str, netloc: str) -> Origin:
    """Parse the host and port of a URL; raises BadRequest or UpstreamForbidden."""
    if "@" in netloc:
        raise UpstreamForbidden(
            "the URL contains user information (user:password@); send an Authorization header instead",
            reason="userinfo",
        )
    try:
        host, port = split_host_port(netloc)
    except ValueError as error:
        raise BadRequest(f"the URL's host {error}") from None
    host = _ipv6(host) if netloc.startswith("[") else _name_or_ipv4(host.lower().removesuffix("."))
    if not port:
        return Origin(scheme, host, DEFAULT_PORT[scheme])
    if not _PORT.fullmatch(port) or not 0 < int(port) < 65536:
        raise BadRequest("the URL's port is not a number from 1 to 65535")
    return Origin(scheme, host, int(port))


def _ipv6(text: str) -> str:
    """Return an IPv6 address in canonical form. A zone ID is refused, because only link-local addresses have one."""
    if "%" in text:
        raise UpstreamForbidden(
            "the URL has a link-local address (with a zone), which is not allowed", reason="address"
        )
    try:
        return str(IPv6Address(text))
    except ValueError:
        raise BadRequest("the URL's host begins with a bracket, but is not an IPv6 address") from None


def _name_or_ipv4(host: str) -> str:
    """Validate a host name or an IPv4 address, and return it. Raises BadRequest or UpstreamForbidden."""
    if not host:
        raise BadRequest("the URL has no host")
    if _ENDS_IN_NUMBER.fullmatch(host):
        try:
            return str(IPv4Address(host))
        except ValueError:
            raise UpstreamForbidden(
                f"{host[:64]} is not a standard IPv4 address; write it as four decimal numbers", reason="address"
            ) from None
    if len(host) > 253 or not _NAME.fullmatch(host):
        raise UpstreamForbidden("the URL's host is not a valid name of letters, digits and dashes", reason="host")
    return host
