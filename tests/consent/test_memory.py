"""How long answers of upstream are remembered, and how requests with credentials are identified."""

from app.consent.gate import ConsentMemory, Granted
from app.content.digest import Digest
from app.content.location import BlobInRegistry, FileAtUrl, ManifestInRegistry
from app.upstream.auth.request_hash import Seal

DIGEST = Digest.of(b"content")
YES = Granted(None, 7)


def test_validity_starts_with_request() -> None:
    """Upstream took eight seconds to answer. The credential may have been revoked in the first of them."""
    now = 1000.0
    memory = ConsentMemory(lambda: now)
    memory.put(b"seal", YES, requested_at=now - 8)
    assert (memory.get(b"seal", 10), memory.get(b"another", 10)) == (YES, None)
    now += 2
    assert (memory.get(b"seal", 10), memory.get(b"seal")) == (None, YES)


def test_oldest_answers_are_forgotten() -> None:
    memory = ConsentMemory(lambda: 0.0, limit=100)
    for number in range(110):
        memory.put(b"%d" % number, YES, requested_at=0.0)
    assert [number for number in range(110) if memory.get(b"%d" % number)] == [*range(10, 110)]


SEAL = Seal()
BLOB = BlobInRegistry("reg.test", "team/app", DIGEST, "Basic a")
OTHERS = [
    BlobInRegistry("reg.test", "team/app", DIGEST),
    BlobInRegistry("reg.test", "team/app", DIGEST, ""),
    BlobInRegistry("reg.test", "team/app", DIGEST, "Basic A"),
    BlobInRegistry("reg.test", "team/other", DIGEST, "Basic a"),
    BlobInRegistry("other.test", "team/app", DIGEST, "Basic a"),
    BlobInRegistry("reg.test", "team/app", Digest.of(b"other"), "Basic a"),
    ManifestInRegistry("reg.test", "team/app", DIGEST, "Basic a"),
    FileAtUrl("http://reg.test/a", None, "Basic a"),
    FileAtUrl("http://reg.test/a", None),
    FileAtUrl("https://reg.test/a", None),
    FileAtUrl("http://reg.test/a?sv=1&sig=1", None),
    FileAtUrl("http://reg.test/a?sv=1&sig=2", None),
]


def test_seals_differ_by_location_and_credential() -> None:
    seals = {SEAL.of(location) for location in (BLOB, *OTHERS)}
    assert len(seals) == 1 + len(OTHERS)


def test_seals_are_stable_within_one_process() -> None:
    assert SEAL.of(BLOB) == SEAL.of(BlobInRegistry("reg.test", "team/app", DIGEST, "Basic a"))
    hub = BlobInRegistry("docker.io", "library/alpine", DIGEST)
    assert SEAL.of(hub) == SEAL.of(BlobInRegistry("index.docker.io", "alpine", DIGEST))
    assert SEAL.of(BLOB) != Seal().of(BLOB)
    assert "Basic" not in repr(SEAL)
    assert repr(SEAL) == "Seal()"
