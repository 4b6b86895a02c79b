"""How long peerd and its clients may use a file, by the headers of its responses."""

from email.utils import formatdate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.content.freshness import Reuse, StatusAndHeaders, for_client, fresh_seconds, of_chain, of_request, usable_until
from app.content.names import Resolution

NOW = 1_800_000_000
TTL = 30
FOR_EVER = "public, max-age=9999, immutable"


def head(cache_control: str = "", status: int = 200, **headers: str) -> StatusAndHeaders:
    return status, {"cache-control": cache_control, **headers}


def date(seconds: int) -> str:
    return formatdate(NOW + seconds, usegmt=True)


def left(chain: list[StatusAndHeaders], reuse: Reuse, age: float = 0) -> float:
    return fresh_seconds(of_chain(chain, asked_at=NOW, now=NOW), reuse, seen_at=NOW, now=NOW + age)


def sent(chain: list[StatusAndHeaders], age: float = 0) -> dict[str, str]:
    return dict(for_client(tuple(chain[-1][1].items()), of_chain(chain, asked_at=NOW, now=NOW), age))


@pytest.mark.parametrize(
    ("chain", "seconds"),
    [
        ([head("public")], TTL),
        ([head("max-age=9999")], TTL),
        ([head('Max-Age="5"')], 5),
        ([head("max-age=5, s-maxage=2")], 2),
        ([head("max-age=5, max-age=9")], 5),
        ([head("max-age=soon")], 0),
        ([head("max-age=-1")], 0),
        ([head("no-cache, max-age=5")], 0),
        ([head("no-store")], 0),
        ([head('no-cache="set-cookie, no-store"')], TTL),
        ([head("max-age=300", age="290")], 10),
        ([head("max-age=300", age="1", date=date(-295))], 5),
        ([head("max-age=5", date=date(100))], 5),
        ([head(age="9999")], TTL),
        ([head(expires=date(7))], 7),
        ([head(expires=date(107), date=date(100))], 7),
        ([head(expires="0")], 0),
        ([head("max-age=5", expires="0")], 5),
        ([head(FOR_EVER, age="99")], 9900),
        ([head(f"immutable, max-age={'9' * 5000}")], 2**31),
        ([head("immutable")], TTL),
        ([head("private, immutable, max-age=9999")], TTL),
        ([head("no-cache", 302), head(FOR_EVER)], 0),
        ([head("", 302), head(FOR_EVER)], TTL),
        ([head("max-age=600", 301), head(FOR_EVER)], TTL),
        ([head(FOR_EVER, 301), head("max-age=3", 302), head(FOR_EVER)], 3),
        ([head("immutable, max-age=600", 302), head(FOR_EVER)], 600),
    ],
)
def test_lifetime(chain: list[StatusAndHeaders], seconds: int) -> None:
    reuse = Reuse(TTL, trusts_immutable=True)
    assert [left(chain, reuse, age) for age in (-5, 0, seconds)] == [seconds, seconds, 0]


def test_immutable_needs_trust_and_a_time_to_live() -> None:
    assert left([head(FOR_EVER)], Reuse(TTL)) == TTL
    assert left([head(FOR_EVER)], Reuse(0, trusts_immutable=True)) == 0


@pytest.mark.parametrize(
    ("cache_control", "pragma", "is_reused"),
    [
        ("", "", True),
        ("No-Cache, no-store", "", False),
        ("", "no-cache", False),
        ("max-age=9", "", False),
        ("max-age=11", "no-cache", True),
    ],
)
def test_request_after_ten_seconds(cache_control: str, pragma: str, is_reused: bool) -> None:
    reuse = Reuse(TTL, of_request(cache_control, pragma, now=NOW + 10), trusts_immutable=True)
    assert bool(left([head()], reuse, 10)) == is_reused
    assert left([head(FOR_EVER)], reuse, 10) == 9989


@pytest.mark.parametrize(
    ("chain", "cache_control"),
    [
        ([head()], None),
        ([head("No-Store,private")], "No-Store,private"),
        ([head(FOR_EVER, age="90")], "public, max-age=9900, immutable"),
        ([head("max-age=60, s-maxage=20")], "max-age=51, s-maxage=11"),
        ([head(expires=date(60))], "max-age=51"),
        ([head("", 302), head()], "max-age=0"),
        ([head("", 301), head(FOR_EVER)], "public, max-age=9990"),
        ([head("no-cache", 302), head(f"{FOR_EVER}, stale-while-revalidate=60")], "public, max-age=0"),
        ([head("private, max-age=60", 302), head(FOR_EVER)], "max-age=51, private"),
        ([head("no-store", 302), head(FOR_EVER)], "public, no-store"),
    ],
)
def test_client_gets_what_is_left_after_nine_seconds(chain: list[StatusAndHeaders], cache_control: str | None) -> None:
    assert sent(chain, 9).get("cache-control") == cache_control


def test_redirect_does_not_get_the_expiry_of_its_target() -> None:
    assert sent([head("", 302), head(expires=date(9999))]) == {"cache-control": "max-age=0"}


_VALUES = st.text() | st.from_regex(r"Mon, \d{1,3} Jan -?\d{1,30} \d+:\d+:\d+ [-+]\d+|max-age=\S*", fullmatch=True)


@given(st.dictionaries(st.sampled_from(["cache-control", "age", "date", "expires"]), _VALUES))
def test_any_headers_give_a_lifetime(headers: dict[str, str]) -> None:
    assert 0 <= left([(200, headers)], Reuse(TTL)) <= TTL


def test_stored_headers_keep_the_end_of_a_lifetime() -> None:
    freshness = of_chain([(302, {"cache-control": "s-maxage=60", "age": "10"}), (200, {})], asked_at=100, now=100)
    stored = Resolution(1, seen_at=100, freshness=freshness).lasting
    assert stored.lasting.headers == stored.headers
    assert usable_until(freshness, seen_at=100) == usable_until(stored.allowed, seen_at=100) == 150
