"""Which file tests the access to a repository, and how many round trips that adds to the file list."""

import asyncio
import json
from dataclasses import dataclass, field

import pytest

from app.errors import UpstreamUnavailable
from app.http1 import Headers
from app.hub.listing import FileListing, likely_sample
from app.hub.response import HubDenied
from app.hub.source import EARLY_TEST_SECONDS, HubSource, NeedsNoToken
from app.hub.target import parse_target
from app.upstream.messages import UpstreamResponse
from tests.support.virtual_time import in_virtual_time

TREE = parse_target(f"api/models/org/model/tree/{'c' * 40}?recursive=true")
TOKEN = "Bearer hf_right"
SIZES = {"README.md": 1, "a.txt": 2, "config.json": 3}
TRIP_SECONDS = 0.125


def entries(sizes: dict[str, int]) -> list[dict[str, object]]:
    return [{"type": "file", "path": path, "size": size} for path, size in sizes.items()]


@dataclass
class DistantHub:
    """A hub whose responses take one round trip of virtual time.

    Attributes:
        statuses: the status of a file, by its path and the request's credential. The default is 200.
        requests: the round trip in which each request was sent, its file or `list`, and its credential.
        waiting: how many requests have neither got their response nor been cancelled.
    """

    statuses: dict[tuple[str, str | None], int] = field(default_factory=dict)
    list_seconds: float = TRIP_SECONDS
    requests: list[tuple[int, str, str | None]] = field(default_factory=list)
    waiting: int = 0
    began: float = field(default_factory=lambda: asyncio.get_running_loop().time())

    async def ask(self, method: str, url: str, authorization: str | None, **_: int) -> UpstreamResponse:
        name = "list" if method == "GET" else url.rpartition("/")[2]
        trip = round((asyncio.get_running_loop().time() - self.began) / TRIP_SECONDS) + 1
        self.requests.append((trip, name, authorization))
        self.waiting += 1
        try:
            await asyncio.sleep(self.list_seconds if name == "list" else TRIP_SECONDS)
        finally:
            self.waiting -= 1
        if (status := self.statuses.get((name, authorization), 200)) == 429:
            raise UpstreamUnavailable("the hub keeps answering 429")
        return UpstreamResponse(status, Headers([]), json.dumps(entries(SIZES)).encode() if name == "list" else b"")

    async def listing(self, authorization: str | None, guess: str | None) -> FileListing:
        return await HubSource("https://hub.test", self).listing(TREE, authorization, guess)


@pytest.mark.parametrize(
    ("sizes", "guess", "sample"),
    [
        ({"a.json": 1, "config.json": 9}, "config.json", "config.json"),
        ({"z.json": 1, "model_index.json": 9, "a/config.json": 1}, "model_index.json", "model_index.json"),
        ({"data.json": 1 << 30, "w.bin": 9}, "data.json", "w.bin"),
        ({"license.json": 1, ".eval.json": 1, "q4.gguf": 9, "q8.gguf": 10}, None, "q4.gguf"),
    ],
)
def test_sample_is_small_and_no_card(sizes: dict[str, int], guess: str | None, sample: str) -> None:
    assert likely_sample(TREE, {"siblings": [{"rfilename": path} for path in sizes]}) == guess
    assert FileListing(entries(sizes)).sample.path == sample


def test_guess_without_a_usable_description() -> None:
    assert likely_sample(TREE, {}) == "config.json"
    assert likely_sample(TREE, {"siblings": [None, {}, {"rfilename": 1}]}) is None
    assert likely_sample(parse_target("api/datasets/org/data/tree/main"), {}) is None


@in_virtual_time
async def test_list_and_both_tests_of_a_token_take_one_round_trip() -> None:
    hub = DistantHub({("config.json", None): 401})
    await hub.listing(TOKEN, "config.json")
    assert hub.requests == [(1, "list", TOKEN), (1, "config.json", TOKEN), (1, "config.json", None)]


@in_virtual_time
async def test_token_for_a_public_file_is_not_authorized() -> None:
    with pytest.raises(NeedsNoToken):
        await DistantHub().listing(TOKEN, "config.json")


@in_virtual_time
async def test_wrong_guess_grants_nothing() -> None:
    hub = DistantHub({("config.json", None): 401})
    with pytest.raises(HubDenied):
        await hub.listing(None, "a.txt")
    assert hub.requests == [(1, "list", None), (1, "a.txt", None), (2, "config.json", None)]


@pytest.mark.parametrize("status", [404, 429])
@in_virtual_time
async def test_wrong_guess_denies_nothing(status: int) -> None:
    assert (await DistantHub({("none.json", None): status}).listing(None, "none.json")).files.keys() == SIZES.keys()


@in_virtual_time
async def test_denial_of_a_token_is_not_hidden_by_a_rate_limit_for_anonymous_requests() -> None:
    with pytest.raises(HubDenied):
        await DistantHub({("config.json", TOKEN): 403, ("config.json", None): 429}).listing(TOKEN, "config.json")


@in_virtual_time
async def test_access_is_tested_again_after_a_slow_list() -> None:
    hub = DistantHub(list_seconds=2 * EARLY_TEST_SECONDS)
    listing = asyncio.create_task(hub.listing(None, "config.json"))
    await asyncio.sleep(EARLY_TEST_SECONDS)
    hub.statuses["config.json", None] = 401
    with pytest.raises(HubDenied):
        await listing


@in_virtual_time
async def test_no_request_outlasts_a_denied_list() -> None:
    hub = DistantHub({("list", TOKEN): 401}, list_seconds=TRIP_SECONDS / 2)
    with pytest.raises(HubDenied):
        await hub.listing(TOKEN, "config.json")
    await asyncio.sleep(0)
    assert (len(hub.requests), hub.waiting) == (3, 0)
