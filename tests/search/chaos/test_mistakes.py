"""Unexpected exceptions anywhere in the event loops of two nodes: requests may fail, but no byte is wrong."""

import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import pytest

from tests.support import wire
from tests.support.blob_store import BlobStore
from tests.support.made import content, write
from tests.support.nodes import INSECURE, Node, joining, start_node
from tests.support.seeds import SEED, sized
from tests.support.tables import Figures

pytestmark = [pytest.mark.search, pytest.mark.stress]

SECONDS = sized(1, soak=120)

FILES = sized(9, soak=30)
FILE_BYTES = (4 << 20) + 321
CACHE = sized("12MiB", soak="40MiB")
"""A third of the content, so that nodes must evict and download it again."""

CLIENTS_OF_A_NODE = 3
CORRECT_MIN = 20
MISTAKES_MIN = 10
SLOW_SECONDS = 60
"""How much longer the test takes on a busy machine, until there were enough exceptions and correct responses."""


def read_parts(node: Node, blob_store: BlobStore, seed: str, results: list[str], is_enough: Callable[[], bool]) -> None:
    """Read random ranges, and add each outcome to `results`. Wrong data raises AssertionError."""
    rng = random.Random(seed)
    while not is_enough():
        number = rng.randrange(FILES)
        start = rng.choice([0, rng.randrange(FILE_BYTES)])
        stop = min(FILE_BYTES, start + rng.choice([1_000, 70_000, 1 << 20, FILE_BYTES]))
        try:
            reply = node.ask(f"/blobs/{blob_store.url}/{number}", headers={"Range": f"bytes={start}-{stop - 1}"})
        except (OSError, EOFError, AssertionError) as error:  # AssertionError: the response is not HTTP.
            results.append(type(error).__name__)
            time.sleep(0.1)
            continue
        assert reply.status != 200, "the request was for a range"
        results.append("correct" if reply.correct else str(reply.status))
        if reply.status == 206:
            data = content(f"mistakes {number}", FILE_BYTES)[start:stop]
            assert reply.body == data[: len(reply.body)], f"{node.name}: wrong bytes of {number} from {start} to {stop}"
            assert len(reply.body) == len(data) or not reply.correct


def restart_ended(nodes: Sequence[Node]) -> None:
    """A node exits if one of its essential tasks fails. The kubelet would start it again."""
    for node in nodes:
        if not node.program.runs:
            node.program.start_again()
            node.program.send(signal.SIGUSR1)


def mistakes_of(nodes: Sequence[Node]) -> int:
    return sum(node.program.log.read_text(errors="replace").count("sitecustomize.Mistake") for node in nodes)


@pytest.mark.timeout(SECONDS + 200)
def test_all_data_is_correct(
    new_folder: Callable[[], Path], blob_store: BlobStore, figures: Figures, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "SILENCE_SECONDS_MAX", 5.0)  # An exception may prevent a response.
    for number in range(FILES):
        write(blob_store.files / str(number), f"mistakes {number}", FILE_BYTES)
    folder, nodes = new_folder(), []
    around = ["env", f"PYTHONPATH={Path(__file__).with_name('mistakes')}"]
    try:
        for number in (1, 2):
            joins = joining(nodes[0], "static") if nodes else ["--membership", "static"]
            options = [*INSECURE, *joins, "--cache-size", CACHE]
            nodes.append(start_node(folder, f"node-{number}", f"127.0.0.{number}", options, around=around))
        for node in nodes:
            node.program.wait_until_ready()
        for node in nodes:
            node.program.wait_until(partial(node.sees_alive, 2), "seeing the other node")
            node.program.send(signal.SIGUSR1)
        began = time.monotonic()
        results: list[str] = []

        def is_enough() -> bool:
            seconds = time.monotonic() - began - SECONDS
            if seconds < 0:
                return False
            has_seen_enough = mistakes_of(nodes) >= MISTAKES_MIN and results.count("correct") >= CORRECT_MIN
            return has_seen_enough or seconds > SLOW_SECONDS

        with ThreadPoolExecutor() as threads:
            readers = [
                threads.submit(read_parts, node, blob_store, f"{SEED} {number} {client}", results, is_enough)
                for number, node in enumerate(nodes)
                for client in range(CLIENTS_OF_A_NODE)
            ]
            while wait(readers, timeout=0.5).not_done:
                restart_ended(nodes)
        for reader in readers:
            reader.result()
    finally:
        for node in nodes:
            node.program.end(signal.SIGKILL)
    mistakes = mistakes_of(nodes)
    figures("mistakes", {"seconds": SECONDS, "mistakes": mistakes, **Counter(results)})
    assert mistakes >= MISTAKES_MIN
    assert results.count("correct") >= CORRECT_MIN
