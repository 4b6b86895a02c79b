"""Repeated SIGTERM under load: the node completes all responses, and refuses new clients at once."""

import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.blob_store import BlobStore
from tests.support.made import content, write
from tests.support.nodes import Node, running_nodes
from tests.support.ports import listens
from tests.support.seeds import SEED, sized
from tests.support.tables import Figures
from tests.support.wire import End, Wire

ROUNDS = sized(2, soak=200)
"""How often the node is stopped. Each round takes about 5 s on two busy cores."""

FILES = 5
FILE_BYTES = 12 << 20
"""More than the kernel buffers for a connection, so that a node is still sending while its client reads."""

STALLED_BYTES = 32 << 20
PIECE_BYTES = 256 << 10
CLIENTS_OF_STOPPED_NODE = 6
CLIENTS_OF_OTHER_NODE = 2
SIGTERM_SECONDS_MAX = 0.6


@dataclass
class Observed:
    """Counts what clients have observed in one round."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    responses_in_progress: Counter[str] = field(default_factory=Counter)
    """Number of responses by the node that sends them."""

    complete: Counter[str] = field(default_factory=Counter)
    retried: int = 0
    """Requests that failed before a response started, and were sent to the other node."""

    errors: list[str] = field(default_factory=list)


class Client:
    """Requests one file after another from the first of `nodes` that responds."""

    def __init__(self, nodes: Sequence[Node], store: BlobStore, files: Sequence[bytes], seed: str) -> None:
        self._nodes = nodes
        self._store = store
        self._files = files
        self._rng = random.Random(seed)

    def run(self, observed: Observed, stop: threading.Event) -> None:
        """Send requests until `stop` is set, and read each response to its end."""
        connections: dict[str, Wire] = {}
        try:
            while not stop.is_set():
                number = self._rng.randrange(FILES)
                for node in self._nodes:
                    try:
                        # Reuse the connection for a third of the requests.
                        if node.name not in connections or self._rng.random() < 0.67:
                            if node.name in connections:
                                connections.pop(node.name).close()
                            connections[node.name] = node.connect()
                        head = connections[node.name].begin(f"/blobs/{self._store.url}/drain-{number}")
                    except OSError, EOFError:
                        if node.name in connections:
                            connections.pop(node.name).close()
                        with observed.lock:
                            observed.retried += 1
                        continue
                    if head.status != 200:
                        observed.errors.append(f"{node.name} responded with {head.status}")
                    elif not self._read(connections[node.name], node.name, self._files[number], observed):
                        connections.pop(node.name).close()
                    break
                else:
                    observed.errors.append("no node responded")
        finally:
            for connection in connections.values():
                connection.close()

    def _read(self, connection: Wire, name: str, data: bytes, observed: Observed) -> bool:
        """Read a response at a random speed. Returns whether it was complete and correct."""
        pause = self._rng.uniform(0.0, 0.02)
        with observed.lock:
            observed.responses_in_progress[name] += 1
        position, end, correct = 0, End.WHOLE, True
        while position < len(data) and end is End.WHOLE and correct:
            data_read, end = connection.read(min(PIECE_BYTES, len(data) - position))
            correct = data_read == data[position : position + len(data_read)]
            position += len(data_read)
            time.sleep(pause)
        with observed.lock:
            observed.responses_in_progress[name] -= 1
            if end is End.WHOLE and correct:
                observed.complete[name] += 1
                return True
            observed.errors.append(
                f"a response of {name} ended {end.value} at byte {position}{'' if correct else ', with wrong bytes'}"
            )
            return False


def watch(node: Node, stop: threading.Event, statuses: list[int | None]) -> None:
    """Request `/readyz` repeatedly on new connections.

    Adds each changed status to `statuses`: None if there is no response.
    """
    while not stop.is_set():
        status: int | None
        try:
            status = node.ask("/readyz").status
        except OSError, EOFError:
            status = None
        if statuses[-1:] != [status]:
            statuses.append(status)
        time.sleep(0.005)


@pytest.fixture(scope="module")
def nodes(new_folder: Callable[[], Path], blob_store: BlobStore) -> Iterator[list[Node]]:
    """Two nodes whose caches are too small for all files, so they always fetch from each other and from upstream."""
    for number in range(FILES):
        write(blob_store.files / f"drain-{number}", f"drain {number}", FILE_BYTES)
    with running_nodes(new_folder(), 2, "--drain-timeout", "15s", "--cache-size", f"{2 * FILE_BYTES}") as nodes:
        yield nodes


@contextmanager
def load(nodes: Sequence[Node], store: BlobStore, files: Sequence[bytes], seed: str) -> Iterator[tuple[Observed, list]]:
    """Run clients of both nodes within this block.

    Yields their observations and the statuses of `/readyz` on the first node.
    """
    observed, stop, ready = Observed(), threading.Event(), []
    first, second = nodes
    with ThreadPoolExecutor(CLIENTS_OF_STOPPED_NODE + CLIENTS_OF_OTHER_NODE + 1) as threads:
        futures = [threads.submit(watch, first, stop, ready)]
        for number in range(CLIENTS_OF_STOPPED_NODE + CLIENTS_OF_OTHER_NODE):
            client_nodes = [first, second] if number < CLIENTS_OF_STOPPED_NODE else [second]
            client = Client(client_nodes, store, files, f"{seed} {number}")
            futures.append(threads.submit(client.run, observed, stop))
        try:
            yield observed, ready
        finally:
            stop.set()
    for future in futures:
        future.result()


@pytest.mark.search
@pytest.mark.system
@pytest.mark.timeout(3000)
def test_sigterm_under_load_aborts_no_response(nodes: list[Node], blob_store: BlobStore, figures: Figures) -> None:
    rng = random.Random(SEED)
    files = [content(f"drain {number}", FILE_BYTES) for number in range(FILES)]
    first, second = nodes
    interrupted_count = completed_count = retried = refused = 0
    for turn in range(ROUNDS):
        with load(nodes, blob_store, files, f"{SEED} {turn}") as (observed, ready):
            second.program.wait_until(
                lambda observed=observed: observed.responses_in_progress[first.name] > 0, "busy", pause=0.01
            )
            time.sleep(rng.uniform(0.0, SIGTERM_SECONDS_MAX))
            responses_in_progress, complete = observed.responses_in_progress[first.name], observed.complete[first.name]
            code = first.program.end()
            # New clients are refused, and use the other node.
            second.program.wait_until(lambda ready=ready: ready[-1] is None, "refused")
            since = observed.retried
            second.program.wait_until(lambda observed=observed, since=since: observed.retried > since, "used instead")
            last_state = second.members()[first.name]["state"]
        assert code == 0, first.program.tail()
        assert not observed.errors, f"round {turn}: {observed.errors}"
        assert not observed.responses_in_progress[first.name]
        # A probe may see 503 before the listener closes. The node never becomes ready again.
        assert ready in ([200, 503, None], [200, None]), ready
        assert last_state == "left", "it must tell the other node that it leaves"
        interrupted_count += responses_in_progress
        completed_count += observed.complete[first.name] - complete
        retried += observed.retried
        refused += ready == [200, 503, None]
        first.program.start_again()
    assert interrupted_count >= ROUNDS, "each SIGTERM must interrupt responses in progress"
    figures(
        f"Drain: {ROUNDS} times SIGTERM under load",
        {
            "aborted responses": 0,
            "in progress at SIGTERM": interrupted_count,
            "completed after it": completed_count,
            "sent to the other node": retried,
            "rounds with 503 from readyz": refused,
        },
    )


@contextmanager
def stalled_responses(node: Node, store: BlobStore) -> Iterator[list[Wire]]:
    """The connections of a peer and a client, which have each read only the head of a response."""
    write(store.files / "stalled", "stalled", STALLED_BYTES)
    target = f"/blobs/{store.url}/stalled"
    assert node.ask(target).correct
    key = json.loads(node.ask("/api/v1/contents").body)["contents"][0]["key"]
    peer_headers = {"Range": f"bytes=0-{STALLED_BYTES - 1}", "X-MS-Peerd-RequestFromPeer": "true"}
    with node.connect() as client, Wire(node.host, node.peer_port) as peer:
        assert client.begin(target).status == 200
        assert peer.begin(f"/contents/{quote(key, safe='')}", headers=peer_headers).status == 206
        yield [peer, client]


@pytest.mark.system
def test_listeners_drain_at_the_same_time(tmp_path: Path, blob_store: BlobStore, executor: ThreadPoolExecutor) -> None:
    """So they share one drain timeout, which begins when a listener refuses new connections."""
    with running_nodes(tmp_path, 1, "--drain-timeout", "300s", "--chunk-size", f"{STALLED_BYTES}") as [node]:
        with stalled_responses(node, blob_store) as connections:
            exit_code = executor.submit(node.program.end)
            node.program.wait_until(lambda: not listens(node.host, node.http_port), "refusing clients")
            node.program.wait_until(lambda: not listens(node.host, node.peer_port), "refusing peers")
            for connection in connections:
                _, end = connection.read(STALLED_BYTES)
                assert end is End.WHOLE, "both responses were still in progress"
        assert exit_code.result() == 0


@pytest.mark.system
def test_drain_timeout_aborts_stalled_responses(tmp_path: Path, blob_store: BlobStore) -> None:
    with running_nodes(tmp_path, 1, "--drain-timeout", "1s", "--chunk-size", f"{STALLED_BYTES}") as [node]:
        with stalled_responses(node, blob_store):
            assert node.program.end() == 0
        assert "200 broken off after" in node.program.tail()
