from ipaddress import ip_address

import pytest

from app.upstream.policy.addresses import is_allowed_by_name, is_private, is_public

PUBLIC = [
    "1.1.1.1",
    "9.255.255.255",
    "11.0.0.0",
    "100.63.255.255",
    "100.128.0.0",
    "126.255.255.255",
    "128.0.0.1",
    "169.253.255.255",
    "172.15.255.255",
    "172.32.0.0",
    "192.0.1.0",
    "192.167.255.255",
    "192.169.0.0",
    "198.17.255.255",
    "198.20.0.0",
    "223.255.255.255",
    "168.63.129.15",
    "2606:4700::1111",
    "2001:4860:4860::8888",
    "2a00:1450::1",
    "64:ff9b::1.1.1.1",
]
PRIVATE = [
    "10.0.0.1",
    "10.255.255.255",
    "100.64.0.1",
    "100.127.255.255",
    "172.16.0.1",
    "172.31.255.255",
    "192.168.0.1",
    "64:ff9b::10.0.0.1",
    "fc00::1",
    "192.168.1.1",
    "fd12::1",
]
LOOPBACK_OR_RESERVED = [
    "127.0.0.1",
    "127.255.255.254",
    "192.0.2.1",
    "192.88.99.1",
    "198.18.0.1",
    "198.19.255.255",
    "198.51.100.1",
    "203.0.113.1",
    "::1",
    "::127.0.0.1",
    "::1.1.1.1",
    "::ffff:127.0.0.1",
    "::ffff:1.1.1.1",
    "64:ff9b::127.0.0.1",
    "64:ff9b:1::1.1.1.1",
    "100::1",
    "2001::1",
    "2001:0:102:304::1",
    "2001:2::1",
    "2001:10::1",
    "2001:20::1",
    "2001:db8::1",
    "2002:7f00:1::",
    "2002:101:101::",
    "3fff::1",
    "5f00::1",
    "fec0::1",
    "::ffff:10.0.0.1",
]
NEVER_BY_NAME = [
    "0.0.0.0",
    "0.1.2.3",
    "100.100.100.200",
    "169.254.169.254",
    "169.254.0.1",
    "192.0.0.192",
    "224.0.0.1",
    "239.255.255.255",
    "240.0.0.1",
    "255.255.255.255",
    "168.63.129.16",
    "::",
    "64:ff9b::169.254.169.254",
    "fd00:ec2::254",
    "fd20:ce::254",
    "fe80::1",
    "ff02::1",
    "::ffff:169.254.169.254",
]
"""Metadata services, link-local addresses and others that not even a listed name may resolve to."""


@pytest.mark.parametrize("address", [*PUBLIC, *PRIVATE, *LOOPBACK_OR_RESERVED, *NEVER_BY_NAME])
def test_kind_of_address(address: str) -> None:
    assert is_public(ip_address(address)) is (address in PUBLIC)
    assert is_private(ip_address(address)) is (address in PRIVATE)
    assert is_allowed_by_name(ip_address(address)) is (address not in NEVER_BY_NAME)
