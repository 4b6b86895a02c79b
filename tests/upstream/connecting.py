"""A resolver, a server and requests for tests of connections."""

import random
from collections.abc import Sequence
from ipaddress import ip_address

import pytest

from app.errors import SourceUnavailable, UpstreamUnavailable
from app.upstream.policy.url import Address
from tests.upstream.conversation import serving
from tests.upstream.reading import content, etag, fetch, file

DATA = random.Random(2).randbytes(700_000)
ETAG = etag('"e"')
honest = serving(DATA, ETag='"e"')


class FakeDns:
    """A resolver with these answers, in this order. It repeats the last one."""

    def __init__(self, *answers: Sequence[str]) -> None:
        self.answers = list(answers)
        self.asked: list[str] = []

    async def __call__(self, host: str, port: int) -> Sequence[Address]:
        self.asked.append(host)
        return [ip_address(text) for text in (self.answers.pop(0) if len(self.answers) > 1 else self.answers[0])]


async def stat_and_fetch(source, url: str) -> None:
    """Send a short request and a transfer, which use different HTTP clients and one connection."""
    stat = await source.stat(file(url))
    assert await fetch(source, content(file(url), stat.size, ETAG), 5, 600_000) == DATA[5:600_000]


async def failures(source, url: str, match: str | None = None) -> list[BaseException]:
    """The errors of a short request and of a transfer."""
    with pytest.raises(UpstreamUnavailable, match=match) as of_request:
        await source.stat(file(url))
    with pytest.raises(SourceUnavailable, match=match) as of_transfer:
        await fetch(source, content(file(url), len(DATA)), 0, 5)
    return [of_request.value, of_transfer.value.__cause__]
