"""How long answers of upstream are remembered."""

from app.consent.gate import ConsentMemory, Granted

YES = Granted(None, 7)


def test_validity_starts_with_request() -> None:
    """Upstream took eight seconds to answer. The credential may have been revoked in the first of them."""
    now = 1000.0
    memory = ConsentMemory(lambda: now)
    memory.put(b"request", YES, requested_at=now - 8)
    assert (memory.get(b"request", 10), memory.get(b"another", 10)) == (YES, None)
    now += 2
    assert (memory.get(b"request", 10), memory.get(b"request")) == (None, YES)


def test_oldest_answers_are_forgotten() -> None:
    memory = ConsentMemory(lambda: 0.0, limit=100)
    for number in range(110):
        memory.put(b"%d" % number, YES, requested_at=0.0)
    assert [number for number in range(110) if memory.get(b"%d" % number)] == [*range(10, 110)]
