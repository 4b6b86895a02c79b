"""No fault of peerd or its peers makes a pull fail that would succeed without peerd.

At the end, a table shows the duration of the pull with each fault.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.containerd.fleet import CREDENTIALS, REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.folders import flip
from tests.support.disks import memory_disk
from tests.support.nodes import AtLeast
from tests.support.oci import OciImage, build_image
from tests.support.seeds import sized
from tests.support.tables import Figures

pytestmark = pytest.mark.system

MIB = 1 << 20
CHUNK_BYTES = sized(128 << 10, soak=256 << 10)
LAYER_BYTES = 20 * CHUNK_BYTES
BEGUN_BYTES = CHUNK_BYTES
"""Less than a run. A node fetches a layer's runs in parallel, so the client may get all but the first in one burst."""

LINK_MBIT_PER_S = 150
"""Maximum rate at which a host sends."""

SLOW_MBIT_PER_S = sized(10, soak=20)
"""Slow enough to cause a fault within a layer, even if this machine is busy."""

SMALL_CHUNKS = ("--chunk-size", str(CHUNK_BYTES))
REPOSITORY = "team/app"
NAME = f"{REGISTRY_NAME}/{REPOSITORY}:1"

NewFolder = Callable[[], Path]
Note = Callable[..., None]


@pytest.fixture(scope="module")
def image() -> OciImage:
    """An image with two layers."""
    return build_image(seed="faults", layers=2, layer_size=LAYER_BYTES)


@pytest.fixture(scope="module")
def fleet(new_folder: NewFolder, image: OciImage) -> Iterator[Fleet]:
    """Machine A, which may have the image, and machine B, which pulls it."""
    with running_fleet(new_folder(), 2, *SMALL_CHUNKS) as fleet:
        fleet.machines[0].host.limit(LINK_MBIT_PER_S)
        publish(fleet, image)
        yield fleet


@pytest.fixture
def b(fleet: Fleet) -> Iterator[Machine]:
    """Machine B. After the test, starts stopped nodes again and removes the image."""
    yield fleet.machines[1]
    for machine in fleet.machines:
        if not machine.node.program.runs:
            machine.node.program.start_again()
    fleet.forget()


@pytest.fixture
def a(fleet: Fleet, b: Machine, image: OciImage) -> Machine:
    """Machine A, with the image in containerd. B already knows that A has it."""
    a = fleet.machines[0]
    a.fetch(NAME)
    assert a.has(image)
    fleet.wait_until_advertised()
    return a


@pytest.fixture
def note(request: pytest.FixtureRequest, image: OciImage, figures: Figures) -> Note:
    """`note(machine, seconds)` checks the pulled image, and adds this test to the table."""
    fault = request.node.name.removeprefix("test_").replace("_", " ")

    def note(machine: Machine, seconds: float) -> None:
        assert machine.has(image)
        figures(f"A pull of {2 * LAYER_BYTES // MIB} MiB", {"fault": fault, "seconds": f"{seconds:.1f}"})

    return note


@pytest.fixture
def slow_links(fleet: Fleet) -> Iterator[None]:
    """For tests with a fault within a layer."""
    senders = (fleet.registry.host, fleet.machines[0].host)
    for host in senders:
        host.limit(SLOW_MBIT_PER_S)
    yield
    for host in senders:
        host.limit(LINK_MBIT_PER_S)


def publish(fleet: Fleet, image: OciImage) -> None:
    fleet.registry.host.limit(LINK_MBIT_PER_S)
    fleet.registry.publish(image, REPOSITORY)


@contextmanager
def frozen(machine: Machine) -> Iterator[None]:
    """Stop the node's process within this block: it accepts connections, but does not respond."""
    machine.node.program.send(signal.SIGSTOP)
    try:
        yield
    finally:
        machine.node.program.send(signal.SIGCONT)


def test_no_fault(a: Machine, b: Machine, note: Note) -> None:
    written = b.written()
    with a.node.counting("peerd_uploaded_bytes_total", AtLeast(2 * LAYER_BYTES)):
        seconds = b.pull(NAME)
    assert b.written() - written < LAYER_BYTES, "only containerd writes the layers"
    note(b, seconds)


def test_peerd_is_stopped(b: Machine, note: Note) -> None:
    b.node.program.end()
    note(b, b.pull(NAME))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=lambda number: number.name)
def test_peerd_ends_during_layer(b: Machine, note: Note, slow_links: None, number: signal.Signals) -> None:
    with b.pulling(NAME) as pull:
        pull.wait_until_transferred(BEGUN_BYTES, b.transferred)
        b.node.program.end(number)
    note(b, pull.seconds)


def test_only_peer_is_killed_during_layer(a: Machine, b: Machine, note: Note, slow_links: None) -> None:
    with b.pulling(NAME) as pull:
        pull.wait_until_transferred(BEGUN_BYTES, b.transferred)
        a.node.program.end(signal.SIGKILL)
    note(b, pull.seconds)


def test_only_peer_does_not_respond(a: Machine, b: Machine, note: Note) -> None:
    with frozen(a):
        seconds = b.pull(NAME)
    note(b, seconds)


@pytest.mark.parametrize("fault", ["frozen", "unplugged"])
def test_only_peer_stalls_during_layer(a: Machine, b: Machine, note: Note, slow_links: None, fault: str) -> None:
    with b.pulling(NAME) as pull:
        pull.wait_until_transferred(BEGUN_BYTES, b.transferred)
        with frozen(a) if fault == "frozen" else a.host.unplugged():
            pull.wait()
    note(b, pull.seconds)


@pytest.mark.parametrize("when", ["before it was sent", "after it was sent"])
def test_layer_in_containerd_of_peer_is_corrupt(
    fleet: Fleet, a: Machine, b: Machine, image: OciImage, note: Note, when: str
) -> None:
    if when == "after it was sent":
        b.fetch(NAME)
        b.forget()
        fleet.wait_until_advertised()
    flip(a.containerd.blob_file(image.layers[0]))
    note(b, b.pull(NAME))


def test_layer_in_cache_of_peer_is_corrupt(fleet: Fleet, b: Machine, image: OciImage, note: Note) -> None:
    a, layer = fleet.machines[0], image.layers[0]
    assert a.node.ask(f"/v2/{REPOSITORY}/blobs/{layer}?ns={REGISTRY_NAME}").correct
    flip(a.cached_file(layer))
    fleet.wait_until_advertised()
    note(b, b.pull(NAME))


def test_registry_requires_password(new_folder: NewFolder, image: OciImage, note: Note) -> None:
    with running_fleet(new_folder(), 1, *SMALL_CHUNKS, with_password=True) as fleet:
        publish(fleet, image)
        (a,) = fleet.machines
        seconds = a.pull(NAME, "--user", CREDENTIALS)
        assert a.served()["upstream"] >= 2 * LAYER_BYTES, "containerd sent the password to the node"
        note(a, seconds)


@pytest.mark.parametrize("free_chunks", [12, 0])
def test_cache_disk_is_full(new_folder: NewFolder, image: OciImage, note: Note, free_chunks: int) -> None:
    with (
        memory_disk(new_folder(), 24 * CHUNK_BYTES) as small_disk,
        running_fleet(new_folder(), 1, *SMALL_CHUNKS, "--cache-dir", str(small_disk / "cache")) as fleet,
    ):
        publish(fleet, image)
        (a,) = fleet.machines
        free_space = os.statvfs(small_disk)
        (small_disk / "filler").write_bytes(bytes(free_space.f_bavail * free_space.f_bsize - free_chunks * CHUNK_BYTES))
        seconds = a.pull(NAME)
        assert a.served()["upstream"] >= 2 * LAYER_BYTES, "all layers came through peerd"
        note(a, seconds)
