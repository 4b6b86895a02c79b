"""A URL whose signature has expired gets only what its store authorizes at that moment."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from app.content.digest import Digest
from tests.access.in_process import local_node
from tests.access.varying import HASH, body, downloads
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import response

DATA = b"private"
NOT_REPEATED = {"If-None-Match": '"other"'}
"""With a condition, a request does not share the access check of the previous second."""
END = 4102444800  # 2100-01-01T00:00:00Z
PATHS = {
    "Azure": "/a?sv=2024-11-04&se=2100-01-01&sig=s",
    "S3": "/b?X-Amz-Date=20991231T235900Z&X-Amz-Expires=60&X-Amz-Signature=s",
    "a digest in the path": f"/{Digest.of(DATA)}?Expires={END}&Signature=s&Key-Pair-Id=k",
    "a layer at a registry": f"/v2/app/blobs/{Digest.of(DATA)}?Expires={END}&Signature=s&Key-Pair-Id=k",
}


@pytest.fixture
def origin() -> Iterator[Origin]:
    with Origin.running() as running:
        yield running


@pytest.fixture
def expire(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Moves the clock of the access checks to the expiry, while all cached results stay fresh."""

    def move() -> None:
        for module in ("fallbacks", "lookups", "authorizer"):
            monkeypatch.setattr(f"app.access.checks.{module}.time", SimpleNamespace(time=lambda: END))

    assert time.time() < END
    return move


@pytest.mark.parametrize("consent", ["auto", "upstream"])
@pytest.mark.parametrize("status", [403, 429, 503])
@pytest.mark.parametrize("target", PATHS.values(), ids=PATHS)
def test_expired_url_gets_nothing(
    origin: Origin, tmp_path: Path, expire: Callable[[], None], target: str, status: int, consent: str
) -> None:
    path, url = target.partition("?")[0], origin.url + target
    origin.at(path, file(DATA, ETag=HASH))
    options = ("--tag-ttl", "1h", "--consent", consent, "--registry", f"store.test={origin.url}")
    with local_node(tmp_path, *options) as node:
        assert body(node, url) == DATA
        origin.at(path, always(response(status)))
        assert body(node, url, NOT_REPEATED) == DATA
        expire()
        assert body(node, url, NOT_REPEATED) in (403, 429, 502, 503)


@pytest.mark.parametrize("target", PATHS.values(), ids=PATHS)
def test_fallback_ends_with_the_signature(
    origin: Origin, tmp_path: Path, expire: Callable[[], None], target: str
) -> None:
    path, url = target.partition("?")[0], origin.url + target
    origin.at(path, file(DATA, ETag=HASH))
    with local_node(tmp_path, "--registry", f"store.test={origin.url}") as node:
        assert body(node, url) == DATA
        origin.at(path, always(response(503)))
        node.restart()
        assert body(node, url, NOT_REPEATED) == DATA
        expire()
        assert body(node, url, NOT_REPEATED) in (502, 503)


@pytest.mark.parametrize("target", PATHS.values(), ids=PATHS)
def test_wrong_clock_locks_nobody_out(origin: Origin, tmp_path: Path, expire: Callable[[], None], target: str) -> None:
    path = target.partition("?")[0]
    origin.at(path, file(DATA, ETag=HASH))
    expire()
    with local_node(tmp_path, "--registry", f"store.test={origin.url}") as node:
        assert [body(node, origin.url + target, NOT_REPEATED) for _ in range(2)] == [DATA] * 2
    assert downloads(origin, path) == 1
