"""Hosts that answer 429 or have an untrusted certificate. One refusal applies to all requests."""

import asyncio
import logging
from dataclasses import replace
from email.utils import formatdate
from pathlib import Path
from time import time as seconds_since_epoch

import pytest

from app.content.location import Attempt
from app.errors import UpstreamLimited, UpstreamUnavailable, UpstreamUntrusted
from app.upstream.retry import RetryPolicy
from app.upstream.source import UpstreamSource
from tests.support.origin import always
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, Wire, in_turn, part, response, serving, upstream
from tests.upstream.reading import VirtualTime, content, etag, fetch, file
from tests.upstream.registry import MANIFEST, Registry, configured, manifest

DATA = bytes(range(256))
honest = serving(DATA, ETag='"e"')


async def test_single_request_tests_host_after_429(open_source) -> None:
    source = await open_source(retries=RetryPolicy())
    async with upstream(in_turn(*[always(response(429))] * 22, honest)) as store:
        stats = await asyncio.gather(*(source.stat(file(f"{store.url}/{number}")) for number in range(20)))
        assert {stat.size for stat in stats} == {256}
    assert len(store.asked) == 22 + 20, "20 concurrent requests, then one at a time"


async def test_lasting_429_fails_early(source: UpstreamSource, time: VirtualTime) -> None:
    async with upstream(always(response(429))) as store:
        for _ in range(50):
            with pytest.raises(UpstreamUnavailable) as error:
                await source.stat(file(f"{store.url}/x"))
            assert error.value.retry_after_seconds >= 1
        assert time.now <= 2
        assert len(store.asked) <= 8


@pytest.mark.parametrize("form", ["seconds", "date"])
async def test_no_request_before_retry_after_has_passed(source: UpstreamSource, time: VirtualTime, form: str) -> None:
    later = formatdate(seconds_since_epoch() + 60, usegmt=True)
    refusal = response(429, Retry_After="60" if form == "seconds" else later)
    async with upstream(in_turn(always(refusal), honest)) as store:
        what = content(file(f"{store.url}/b"), 256, etag('"e"'))
        for ask in (source.stat(file(f"{store.url}/a")), source.stat(what.location), fetch(source, what, 5, 9)):
            with pytest.raises(UpstreamUnavailable) as error:
                await ask
            assert 50 < error.value.retry_after_seconds <= 60
        assert len(store.asked) == 1
        time.now += 60
        assert await fetch(source, what, 5, 9) == DATA[5:9]


async def test_containerd_waits_out_a_429_only_once_its_pull_has_begun(open_source) -> None:
    """ECR Public allows one request a second, so the manifest in an index always meets the limit."""
    inside = replace(manifest("example.local"), attempt=Attempt.FIRST)
    async with upstream(in_turn(*[always(response(429))] * 2, Registry())) as store:
        source = await open_source(configured(store.port))
        with pytest.raises(UpstreamLimited):
            await source.manifest_stat(replace(inside, begins_pull=True))
        assert (await source.manifest_stat(inside)).size == len(MANIFEST)


async def test_untrusted_certificate_fails_immediately_and_is_logged_once(
    source: UpstreamSource, time: VirtualTime, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    async def script(_asked: Asked, _wire: Wire) -> None:
        raise AssertionError("unexpected request")

    async with upstream(script, ssl=Authority(tmp_path).server("localhost")) as store:
        for _ in range(5):
            with pytest.raises(UpstreamUntrusted):
                await source.stat(file(f"https://{store.netloc}/x"))
        assert store.connections <= 1
    assert time.pauses == []
    (line,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert store.netloc in line
    assert "--upstream-ca" in line


async def test_429_for_manifests_does_not_stop_blobs_or_other_accounts(source: UpstreamSource) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        is_limited = "/manifests/" in asked.target and asked.authorization is None
        await wire.send(response(429, Retry_After="3600") if is_limited else part(DATA, asked, ETag='"e"'))

    async with upstream(script) as store:
        manifest = f"{store.url}/v2/a/manifests/1"
        with pytest.raises(UpstreamUnavailable):
            await source.stat(file(manifest))
        assert (await source.stat(file(f"{store.url}/v2/a/blobs/1"))).size == 256
        assert (await source.stat(file(manifest, authorization="Bearer of an account"))).size == 256
        with pytest.raises(UpstreamUnavailable):
            await source.stat(file(manifest))
        assert len(store.asked) == 3
