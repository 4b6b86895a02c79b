"""Servers behind one URL that send different validators, for the same file or for two versions of it."""

from dataclasses import replace
from pathlib import Path

import pytest

from app.content.source import Stat
from app.content.validator import Validator
from app.errors import ContentChanged
from app.upstream.replicas import Replicas
from app.upstream.source import UpstreamSource
from tests.content.core import CHUNK, pattern, running_core
from tests.upstream.conversation import Asked, Script, Wire, part, upstream
from tests.upstream.reading import VirtualTime, content, etag, fetch, file

DATA, OTHER = pattern(12 * CHUNK + 100), pattern(12 * CHUNK + 100, seed=1)
DAY = {"Last_Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}


def version(tag: str, *, size: int | None = 100, time: str | None = "a time") -> Stat:
    return Stat(size, etag(tag) if tag.startswith('"') else Validator(None, time, size), last_modified=time)


ONE, TWO = version('"1"'), version('"2"')


def test_returning_validator_shows_alternating_replicas(time: VirtualTime) -> None:
    replicas = Replicas(time.clock)
    time.now = 10
    assert not replicas.accepts("file", ONE, TWO, asked_at=5)
    time.now = 20
    assert replicas.accepts("file", ONE, ONE, asked_at=15)
    assert replicas.accepts("file", ONE, TWO, asked_at=25)
    assert replicas.canonical_validator("file", TWO, asked_at=30) == ONE.validator, "the file is cached only once"
    assert not replicas.accepts("another file", ONE, TWO, asked_at=35)


def test_overlapping_requests_do_not_show_alternating_replicas(time: VirtualTime) -> None:
    replicas = Replicas(time.clock)
    time.now = 10
    assert not replicas.accepts("file", ONE, TWO, asked_at=5)
    time.now = 20
    assert replicas.accepts("file", ONE, ONE, asked_at=9), "the file may have been replaced after this request"
    assert not replicas.accepts("file", ONE, TWO, asked_at=25)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param(version('"1"', time=None), version('"2"', time=None), id="no Last-Modified"),
        pytest.param(ONE, version('"2"', time="another time"), id="another Last-Modified"),
        pytest.param(ONE, version('"2"', size=99), id="another size"),
        pytest.param(ONE, version('"2"', size=None), id="no size"),
        pytest.param(ONE, version("weak"), id="no strong ETag"),
    ],
)
def test_versions_with_other_size_or_time_are_not_combined(time: VirtualTime, one: Stat, other: Stat) -> None:
    replicas = Replicas(time.clock)
    for _ in range(5):
        for received in (other, one):
            asked_at, time.now = time.now + 1, time.now + 2
            assert replicas.accepts("file", one, received, asked_at) is (received is one)
    assert replicas.alternate("file", one)
    assert not replicas.alternate("another file", one)


Server = tuple[bytes, dict[str, str]]


def balanced(*servers: Server) -> Script:
    """A load balancer over servers with their own bytes and headers. Requests go to them in turn."""
    turn = 0

    async def script(asked: Asked, wire: Wire) -> None:
        nonlocal turn
        turn += 1
        data, headers = servers[turn % len(servers)]
        await wire.send(part(data, asked, **headers))

    return script


FIRST = (DATA, {"ETag": '"1"'})


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param((DATA, {"ETag": '"1"', **DAY}), (DATA, {"ETag": '"2"', **DAY}), id="same Last-Modified"),
        pytest.param(FIRST, (DATA, {"ETag": '"2"'}), id="no Last-Modified"),
        pytest.param(FIRST, (OTHER, {"ETag": '"2"'}), id="other bytes"),
        pytest.param(FIRST, (OTHER[:-9], {"ETag": '"2"'}), id="fewer bytes"),
        pytest.param((DATA, DAY), (OTHER, {"Last_Modified": "another day"}), id="two Last-Modified, no ETag"),
    ],
)
async def test_file_from_alternating_servers_has_one_version(
    source: UpstreamSource, one: Server, other: Server, tmp_path: Path
) -> None:
    async with upstream(balanced(one, other)) as store, running_core(tmp_path, [source]) as core:
        location = file(f"{store.url}/x")
        stat = await source.stat(location)  # From `other`, because requests alternate.
        what, entry = core.content(other[0], location=location)
        assert await core.read(replace(what, stat=stat), entry) == other[0]


async def test_replaced_file_fails_after_few_requests(source: UpstreamSource) -> None:
    async with upstream(balanced((DATA, {"ETag": '"new"', **DAY}))) as store:
        what = content(file(f"{store.url}/x"), len(DATA), etag('"old"'))
        with pytest.raises(ContentChanged):
            await fetch(source, what, 5, 9)
        assert len(store.asked) <= 4
