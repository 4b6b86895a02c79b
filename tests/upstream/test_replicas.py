"""Servers behind one URL that send different validators, for the same file or for two versions of it."""

from dataclasses import replace
from itertools import cycle
from pathlib import Path

import pytest

from app.errors import ContentChanged
from app.upstream.source import UpstreamSource
from tests.content.core import CHUNK, pattern, running_core
from tests.upstream.conversation import Asked, Script, Wire, serving, upstream
from tests.upstream.reading import content, etag, fetch, file

DATA, OTHER = pattern(12 * CHUNK + 100), pattern(12 * CHUNK + 100, seed=1)
DAY = {"Last_Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}


Server = tuple[bytes, dict[str, str]]


def balanced(*servers: Server) -> Script:
    """A load balancer over servers with their own bytes and headers. Requests go to them in turn."""
    scripts = cycle([serving(data, **headers) for data, headers in (*servers[1:], servers[0])])

    async def script(asked: Asked, wire: Wire) -> None:
        await next(scripts)(asked, wire)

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


async def test_other_etag_is_never_accepted_even_with_the_same_size_and_time(source: UpstreamSource) -> None:
    """A file that is replaced, rolled back and replaced again looks like two replicas."""
    old, new = (DATA, {"ETag": '"old"', **DAY}), (OTHER, {"ETag": '"new"', **DAY})
    async with upstream(balanced(new, old)) as store:
        location = file(f"{store.url}/x")
        what = replace(content(location, len(DATA)), stat=await source.stat(location))
        assert [await fetch(source, what, 5, 99) for _ in range(4)] == [DATA[5:99]] * 4
        assert {(await source.stat(location)).validator for _ in range(2)} == {etag('"old"'), etag('"new"')}


async def test_replaced_file_fails_after_few_requests(source: UpstreamSource) -> None:
    async with upstream(balanced((DATA, {"ETag": '"new"', **DAY}))) as store:
        what = content(file(f"{store.url}/x"), len(DATA), etag('"old"'))
        with pytest.raises(ContentChanged):
            await fetch(source, what, 5, 9)
        assert len(store.asked) <= 4
