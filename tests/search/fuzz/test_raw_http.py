"""Random bytes on each HTTP listener: the node sends HTTP responses or closes the connection, and nothing else."""

import socket
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, seed, settings

from tests.search.fuzz.answers import SOURCES, Answer, answers
from tests.search.fuzz.conftest import CASES, Fuzzed
from tests.search.fuzz.requests import Conversation, conversations
from tests.support import yaml_texts
from tests.support.seeds import SEED

pytestmark = [pytest.mark.search, pytest.mark.system]

ANSWERED_WITHIN_SECONDS = 20.0
QUIET_SECONDS = 0.05
"""How long to wait for a response if the request may be incomplete."""

SHARES = {"node": 0.6, "metrics": 0.15, "peer": 0.25}
DESCRIPTION = yaml_texts.parse((Path(__file__).parents[3] / "openapi" / "peerd.yaml").read_text())
UNREADABLE = {400, 405, 431}
"""Statuses of all listeners for invalid HTTP, unsupported methods and headers that are too large."""

DOCUMENTED = {
    "node": UNREADABLE
    | {
        int(status)
        for path in DESCRIPTION["paths"].values()
        for operation in path.values()
        for status in operation["responses"]
    }
    - {500},
    "metrics": UNREADABLE | {200, 404},
    "peer": UNREADABLE | {200, 202, 206, 403, 404, 409, 416, 423, 503},
}


def converse(port: int, pieces: Sequence[bytes], *, is_complete: bool) -> tuple[bytes, bool]:
    """Send pieces. Returns the received bytes, and whether the node closed the connection properly."""
    received = bytearray()
    with socket.create_connection(("127.0.0.1", port), timeout=ANSWERED_WITHIN_SECONDS) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            for number, piece in enumerate(pieces):
                if number:
                    time.sleep(0.001)
                connection.sendall(piece)
            connection.settimeout(ANSWERED_WITHIN_SECONDS if is_complete else QUIET_SECONDS)
            while data := connection.recv(1 << 18):
                received += data
        except TimeoutError:
            return bytes(received), False
        except ConnectionResetError, BrokenPipeError:
            # TCP resets the connection if the node closes it before it has read everything.
            return bytes(received), False
    return bytes(received), True


def check(answer: Answer, listener: str, root: str) -> None:
    assert answer.status in DOCUMENTED[listener], (answer.status, answer.body[:500])
    if answer.status == 405:
        assert "allow" in answer.headers
    text = answer.body.decode("latin-1")
    revealed = [one for one in (*SOURCES, root) if one in text]
    # The page and the API description may contain these texts.
    assert not revealed or answer.status == 200, (revealed, text[:500])


@pytest.mark.timeout(1200)
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@pytest.mark.parametrize("listener", sorted(SHARES))
def test_random_bytes_get_http_responses_or_none(listener: str, fuzzed: Fuzzed) -> None:
    root = str(fuzzed.node.program.log.parent)
    counts: dict[int, int] = {}

    @seed(SEED)
    @settings(
        max_examples=int(CASES * SHARES[listener]),
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(conversations(listener, fuzzed.origin.encode()))
    def check_conversation(conversation: Conversation) -> None:
        received, is_closed = converse(
            fuzzed.ports[listener], conversation.pieces, is_complete=conversation.is_complete
        )
        found = answers(received)
        for answer in found:
            if answer.status:
                check(answer, listener, root)
            counts[answer.status] = counts.get(answer.status, 0) + 1
        if conversation.is_complete:
            assert is_closed, f"the connection stayed open after {received[-300:]!r}"
            assert found
            assert all(answer.whole for answer in found), found[-1]

    check_conversation()
    print(f"{listener}: {dict(sorted(counts.items()))}")
    assert len(counts) > 2, "the responses have too few different statuses"
