"""Where requests may go, through which proxy, and which certificates are trusted there."""

from app.upstream.policy.guard import Guard, HostPattern, Policy, Resolve, resolve
from app.upstream.policy.proxies import Proxies, Proxy
from app.upstream.policy.trust import ClientTls, ReadRegistryTls, Trust
from app.upstream.policy.url import Address, Origin, RegistryAt, UpstreamUrl, literal

__all__ = [
    "Address",
    "ClientTls",
    "Guard",
    "HostPattern",
    "Origin",
    "Policy",
    "Proxies",
    "Proxy",
    "ReadRegistryTls",
    "RegistryAt",
    "Resolve",
    "Trust",
    "UpstreamUrl",
    "literal",
    "resolve",
]
