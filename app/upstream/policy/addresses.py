"""Decides which IP addresses are public.

Other addresses are reachable only from this node or its network: loopback, private networks, the cloud's metadata
service. The lists are written out, with their sources, because the results of `ipaddress.is_global` have changed
between patch releases of Python (CVE-2024-4032).
"""

from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network

from app.upstream.policy.url import Address


def _networks(*texts: str) -> tuple[IPv4Network | IPv6Network, ...]:
    return tuple(map(ip_network, texts))


# IANA IPv4 Special-Purpose Address Registry, every entry that is not globally reachable, and multicast.
_NOT_PUBLIC_4 = _networks(
    "0.0.0.0/8",  # this network (RFC 791); Linux connects 0.0.0.0 to itself
    "10.0.0.0/8",  # private (RFC 1918)
    "100.64.0.0/10",  # carrier-grade NAT (RFC 6598); Alibaba's metadata service is 100.100.100.200
    "127.0.0.0/8",  # loopback (RFC 1122)
    "169.254.0.0/16",  # link-local (RFC 3927); most clouds' metadata service is 169.254.169.254
    "172.16.0.0/12",  # private (RFC 1918)
    "192.0.0.0/24",  # IETF protocol assignments (RFC 6890); Oracle's metadata service is 192.0.0.192
    "192.0.2.0/24",  # documentation (RFC 5737)
    "192.88.99.0/24",  # 6to4 relays, deprecated (RFC 7526)
    "192.168.0.0/16",  # private (RFC 1918)
    "198.18.0.0/15",  # benchmarks (RFC 2544)
    "198.51.100.0/24",  # documentation (RFC 5737)
    "203.0.113.0/24",  # documentation (RFC 5737)
    "224.0.0.0/4",  # multicast (RFC 5771)
    "240.0.0.0/4",  # reserved, and 255.255.255.255 (RFC 1112, RFC 919)
    # Globally reachable according to IANA. But on a VM in Azure it is a service of the platform ("What is IP address
    # 168.63.129.16?") that returns the VM's extension settings and certificates.
    "168.63.129.16/32",
)

# Public IPv6 addresses are all in the global unicast range (IANA IPv6 Address Space). Not in it: ::1, mapped and
# compatible IPv4, fe80::/10, fc00::/7 (AWS's metadata service is fd00:ec2::254), ff00::/8 …
_GLOBAL_UNICAST = IPv6Network("2000::/3")
# Parts of that range that are not public either (IANA IPv6 Special-Purpose Address Registry).
_NOT_PUBLIC_6 = _networks(
    "2001::/23",  # IETF protocol assignments (RFC 2928), Teredo (RFC 4380) and benchmarks (RFC 5180) among them
    "2001:db8::/32",  # documentation (RFC 3849)
    "2002::/16",  # 6to4 (RFC 3056): an IPv4 address in disguise
    "3fff::/20",  # documentation (RFC 9637)
)

# In a network without IPv4, DNS64 gives *every* IPv4-only host an address in this range (RFC 6052, section 2.1). Check
# the IPv4 address in its last 32 bits, because connections go there.
_NAT64 = IPv6Network("64:ff9b::/96")

# Addresses that are forbidden even for a host name that an option allows. No upstream has such an address, but the
# owner of the DNS zone could point the name to it.
_FORBIDDEN_4 = _networks(
    "0.0.0.0/8",
    "169.254.0.0/16",
    "224.0.0.0/4",
    "240.0.0.0/4",
    "168.63.129.16/32",
    "100.100.100.200/32",
    "192.0.0.192/32",
)
_FORBIDDEN_6 = _networks("::/128", "fe80::/10", "ff00::/8", "fd00:ec2::254/128", "fd20:ce::254/128")

# Private networks, in which a registry may have its blob store and its token server.
_PRIVATE_NETWORKS = _networks(
    "10.0.0.0/8",  # RFC 1918
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",  # RFC 6598, which clusters use for pods and services
    "fc00::/7",  # RFC 4193
)


def is_public(address: Address) -> bool:
    """Return whether `address` is a public Internet address, as opposed to a private, local or reserved one."""
    match _without_nat64(address):
        case IPv4Address() as four:
            return not any(four in network for network in _NOT_PUBLIC_4)
        case six:
            return six in _GLOBAL_UNICAST and not any(six in network for network in _NOT_PUBLIC_6)


def is_private(address: Address) -> bool:
    """Return whether `address` is in a private network. Loopback, link-local and cloud metadata addresses are not."""
    plain_address = _without_nat64(address)
    return is_allowed_by_name(plain_address) and any(plain_address in network for network in _PRIVATE_NETWORKS)


def is_allowed_by_name(address: Address) -> bool:
    """Return whether peerd may connect to `address` when it is the DNS result for an explicitly allowed host name.

    Public, private and loopback addresses are allowed. Link-local and multicast addresses and cloud metadata services
    are not.
    """
    match _without_nat64(address):
        case IPv4Address() as four:
            return not any(four in network for network in _FORBIDDEN_4)
        case six:
            mapped = six.ipv4_mapped
            return is_allowed_by_name(mapped) if mapped else not any(six in network for network in _FORBIDDEN_6)


def _without_nat64(address: Address) -> Address:
    """Return the IPv4 address that a NAT64 address contains. Any other address is returned unchanged."""
    if address in _NAT64:
        return IPv4Address(address.packed[-4:])
    return address
