"""Formats of option values: sizes, durations, addresses, registries."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.settings import SettingsError, load_settings
from app.settings.values import (
    Address,
    JoinTarget,
    MirroredRegistry,
    RegistryLocation,
    Reserve,
    format_size,
    parse_duration,
    parse_host_pattern,
    parse_node_name,
    parse_rate,
    parse_size,
)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        pytest.param("4096", 4096, id="number without a unit is bytes"),
        pytest.param("64MiB", 64 * 2**20, id="binary units"),
        pytest.param("64Mi", 64 * 2**20, id="Kubernetes notation"),
        pytest.param("64MB", 64 * 10**6, id="decimal units"),
        pytest.param("1.5GiB", 3 * 2**29, id="fraction"),
        pytest.param("10gb", 10**10, id="decimal unit in lower case"),
        pytest.param("10gib", 10 * 2**30, id="binary unit in lower case"),
        pytest.param("10 GiB", 10 * 2**30, id="space before the unit"),
    ],
)
def test_size_is_parsed(text: str, size: int) -> None:
    assert parse_size(text) == size


@given(st.integers(min_value=0, max_value=2**60))
def test_displayed_size_can_be_parsed(size: int) -> None:
    assert parse_size(format_size(size)) == size


@pytest.mark.parametrize(("text", "size"), [("20%", 2000), ("2.5 %", 250), ("1KiB", 1024), ("0", 0), ("0%", 0)])
def test_reserve_is_a_share_or_a_size(text: str, size: int) -> None:
    assert Reserve.parse(text).bytes_of(10_000) == size


@pytest.mark.parametrize("key", ["not-ready", "example.com/Not_ready.1"])
def test_taint_key_is_a_qualified_name(key: str) -> None:
    assert load_settings({"startup_taint": key}, {}).startup_taint == key


@pytest.mark.parametrize("key", ["a=b", "a:NoSchedule", "/a", "a/", "a/b/c", "Example.com/a", "a" * 64])
def test_invalid_taint_key_is_refused(key: str) -> None:
    with pytest.raises(SettingsError, match="is not a valid key"):
        load_settings({"startup_taint": key}, {})


def test_rate_may_end_with_per_second() -> None:
    assert parse_rate("50MiB/s") == parse_rate("50MiB") == 50 * 2**20


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        pytest.param("30", 30, id="number without a unit is seconds"),
        pytest.param("500ms", 0.5, id="milliseconds"),
        pytest.param("5m", 300, id="minutes"),
        pytest.param("1h30m", 5400, id="several units"),
        pytest.param("0.5h", 1800, id="fraction"),
        pytest.param("0.25", 0.25, id="fraction without a unit"),
        pytest.param("7d", 604_800, id="days"),
        pytest.param(" 5 m ", 300, id="spaces"),
    ],
)
def test_duration_is_parsed(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


def test_duration_beyond_any_date_is_refused() -> None:
    with pytest.raises(ValueError, match=r"^is too long$"):
        parse_duration("9999999999d")


@pytest.mark.parametrize(
    ("text", "address", "loopback"),
    [
        pytest.param("127.0.0.1:5000", Address("127.0.0.1", 5000), True, id="IPv4"),
        pytest.param("127.8.9.1:0", Address("127.8.9.1", 0), True, id="all of 127.0.0.0/8 is loopback"),
        pytest.param("[::1]:5000", Address("::1", 5000), True, id="IPv6 in brackets"),
        pytest.param("0.0.0.0:5000", Address("0.0.0.0", 5000), False, id="all addresses are not loopback"),
        pytest.param("localhost:5000", Address("localhost", 5000), True, id="localhost"),
        pytest.param("node-a.example:5000", Address("node-a.example", 5000), False, id="host name"),
    ],
)
def test_address_is_parsed(text: str, address: Address, loopback: bool) -> None:
    assert Address.parse(text) == address
    assert str(address) == text
    assert address.is_loopback is loopback


def test_join_target_without_port_gets_the_default() -> None:
    assert JoinTarget.parse("peerd.example").at(7946) == Address("peerd.example", 7946)
    assert JoinTarget.parse("[fd00::7]:5002").at(7946) == Address("fd00::7", 5002)


def test_registry_option_is_parsed() -> None:
    assert RegistryLocation.parse("Example.local:5000=http://[::1]:5500/") == RegistryLocation(
        "example.local:5000", "http://[::1]:5500"
    )


@pytest.mark.parametrize(
    ("text", "registry"),
    [
        ("ghcr.io", MirroredRegistry("ghcr.io", "https")),
        ("https://ghcr.io/", MirroredRegistry("ghcr.io", "https")),
        ("http://example.local:5000", MirroredRegistry("example.local:5000", "http")),
        ("https://ghcr.io:443", MirroredRegistry("ghcr.io:443", "https")),
        ("http://example.local:80", MirroredRegistry("example.local:80", "http")),
        ("index.docker.io", MirroredRegistry("docker.io", "https")),
        ("https://registry-1.docker.io", MirroredRegistry("registry-1.docker.io", "https")),
        ("docker.io.", MirroredRegistry("docker.io", "https")),
        ("_default", MirroredRegistry("_default", "https")),
    ],
)
def test_mirrored_registry_uses_https_by_default(text: str, registry: MirroredRegistry) -> None:
    assert MirroredRegistry.parse(text) == registry


def test_url_is_not_a_host_pattern() -> None:
    assert parse_host_pattern("*.Example.local:9000") == "*.example.local:9000"
    with pytest.raises(ValueError, match="is not a pattern"):
        parse_host_pattern("http://example.local/x")


INVALID = {
    parse_size: ("is not a size", ["", "MiB", "-1", "64MIB", "1Gb", "64 parrots", "1e6", "0x10"]),
    Reserve.parse: (r"is not|has neither", ["100%", "-1%", "%", "20", "0.2", "much"]),
    parse_duration: ("is not a duration", ["", "s", "-1s", "5 minutes", "1m30", "30s!", "1h!30m", "5mm", "1 0s"]),
    Address.parse: (
        r"has |is not ",
        ["5000", ":5000", "127.0.0.1", "::1:5000", "[::1]", "[a]:1", "1.2.3.999:1", "a:70000", "a b:1", ""],
    ),
    RegistryLocation.parse: (
        r"has |is not ",
        ["example.local", "=http://a", "a=b", "a=ftp://b", "a=http://user:secret@b", "a=http://b?c", "a=http://b:x"],
    ),
    MirroredRegistry.parse: (
        r"has |is not ",
        ["", "..", "../etc", "ghcr.io/org", "host:", "[]", "::1", "[fe80::1%/../x]:5000", "user@host"],
    ),
    parse_node_name: ("is not a valid node name", ["", "-a", "a b", "a/b", "ä", "a" * 101]),
}
"""For each parser: its error, and texts that it refuses."""


@pytest.mark.parametrize(("parse", "text"), [(parse, text) for parse, (_, texts) in INVALID.items() for text in texts])
def test_invalid_value_is_refused(parse: Callable[[str], object], text: str) -> None:
    with pytest.raises(ValueError, match=INVALID[parse][0]):
        parse(text)
