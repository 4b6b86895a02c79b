"""Which locations are remembered, for which credentials, and for how long."""

from dataclasses import replace

import pytest

from app.content.digest import Digest
from app.content.location import BlobInRegistry, FileAtUrl
from app.content.requester import Requester
from app.upstream import redirects as locations
from app.upstream.messages import Hop
from app.upstream.policy.url import UpstreamUrl
from app.upstream.redirects import RedirectCache, request_hash
from tests.upstream.reading import VirtualTime

FILE = FileAtUrl("http://store.test/x", authorization="Bearer OWN", requester=Requester.NODE)
HOP = Hop(UpstreamUrl.parse(FILE.url, Requester.NODE), "Bearer OWN")


def remember(known: RedirectCache, location: FileAtUrl = FILE, status: int = 206, hop: Hop = HOP) -> None:
    known.remember(location, HOP.url, hop, status)


def test_location_is_remembered_for_its_credential(time: VirtualTime) -> None:
    known_locations = RedirectCache(time)
    assert known_locations.remembered(FILE) is None
    remember(known_locations)
    assert known_locations.remembered(FILE) == HOP
    assert known_locations.remembered(replace(FILE, authorization=None)) is None
    time.now += 1000
    assert known_locations.remembered(FILE) is None


def test_redirect_is_remembered_longer_than_client_token(time: VirtualTime) -> None:
    """Otherwise the registry would refuse the rest of a large layer."""
    known_locations, signed = (
        RedirectCache(time),
        Hop(UpstreamUrl.parse("http://blobs.test/x?signature=1", Requester.NODE)),
    )
    remember(known_locations, hop=signed)
    time.now += 1200
    assert known_locations.remembered(FILE) == signed


@pytest.mark.parametrize("status", [403, 404, 416, 503])
def test_failed_location_is_forgotten(time: VirtualTime, status: int) -> None:
    known_locations = RedirectCache(time)
    remember(known_locations)
    remember(known_locations, status=status)
    assert known_locations.remembered(FILE) is None


def test_oldest_location_is_forgotten(time: VirtualTime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locations, "_LOCATIONS_MAX", 2)
    known_locations = RedirectCache(time)
    files = [FileAtUrl(f"http://store.test/{number}", requester=Requester.NODE) for number in range(3)]
    for one in files:
        remember(known_locations, one)
    assert [known_locations.remembered(one) for one in files] == [None, HOP, HOP]


DIGEST = Digest.of(b"content")
BLOB = BlobInRegistry("reg.test", "team/app", DIGEST, "Basic a", requester=Requester.NODE)
OTHERS = [
    BlobInRegistry("reg.test", "team/app", DIGEST, requester=Requester.NODE),
    BlobInRegistry("reg.test", "team/app", DIGEST, "", requester=Requester.NODE),
    BlobInRegistry("reg.test", "team/app", DIGEST, "Basic A", requester=Requester.NODE),
    BlobInRegistry("reg.test", "team/other", DIGEST, "Basic a", requester=Requester.NODE),
    BlobInRegistry("other.test", "team/app", DIGEST, "Basic a", requester=Requester.NODE),
    BlobInRegistry("reg.test", "team/app", Digest.of(b"other"), "Basic a", requester=Requester.NODE),
    BlobInRegistry("reg.test", "team/app", DIGEST, requester=Requester.NODE, as_node=True),
    FileAtUrl("http://reg.test/a", None, "Basic a", requester=Requester.NODE),
    FileAtUrl("http://reg.test/a", None, requester=Requester.NODE),
    FileAtUrl("https://reg.test/a", None, requester=Requester.NODE),
    FileAtUrl("http://reg.test/a?sv=1&sig=1", None, requester=Requester.NODE),
    FileAtUrl("http://reg.test/a?sv=1&sig=2", None, requester=Requester.NODE),
]


def test_hashes_differ_by_location_and_credential() -> None:
    hashes = {request_hash(location) for location in (BLOB, *OTHERS)}
    assert len(hashes) == 1 + len(OTHERS)


def test_hashes_are_stable_within_one_process() -> None:
    assert request_hash(BLOB) == request_hash(
        BlobInRegistry("reg.test", "team/app", DIGEST, "Basic a", requester=Requester.NODE)
    )
    hub = BlobInRegistry("docker.io", "library/alpine", DIGEST, requester=Requester.NODE)
    assert request_hash(hub) == request_hash(
        BlobInRegistry("index.docker.io", "alpine", DIGEST, requester=Requester.NODE)
    )
