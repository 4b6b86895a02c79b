"""Generated pulls end alike with and without pipelining: the same result, files, blobs and labels."""

import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.containerd.holding_proxy import Hold
from tests.containerd.kubelet import pulling_image
from tests.containerd.releases import containerd_1, containerd_2
from tests.prepare.generated_images import DAMAGED, SOUND, Generated, generate
from tests.prepare.pipelined_machines import (
    MIB,
    Twins,
    own_leases,
    pipelined_bytes,
    processors,
    pulls,
    record_of,
    running_twins,
    stored_by,
    with_free_space,
)
from tests.support.registry import PASSWORD, USER
from tests.support.seeds import SEED

pytestmark = pytest.mark.system

CONTAINERDS = {"containerd 1": containerd_1, "containerd 2": containerd_2}


@pytest.fixture(scope="module", params=CONTAINERDS)
def twins(request: pytest.FixtureRequest, new_folder: Callable[[], Path]) -> Iterator[Twins]:
    with running_twins(new_folder(), CONTAINERDS[request.param]) as twins:
        yield twins


@pytest.fixture
def rng(request: pytest.FixtureRequest, twins: Twins) -> Iterator[random.Random]:
    yield random.Random(f"{SEED} {request.node.name}")
    for machine in twins.fleet.machines:
        machine.containerd.remove_images()


def publish(twins: Twins, generated: Generated, rng: random.Random) -> str:
    """Publish an image, and return its name. Both machines may have pulled its base from another repository."""
    if rng.random() < 0.5:
        base = twins.fleet.registry.publish(generated.base, "base", generated.base.target.hex)
        assert all(pulls(machine, base) for machine in twins.fleet.machines)
    return twins.fleet.registry.publish(generated.image, "app", generated.image.target.hex)


def assert_same_end(twins: Twins, name: str, *, has_succeeded: bool) -> None:
    """Pull on the machine without the entry too, and compare."""
    assert pulls(twins.ordinary, name) == has_succeeded
    program = twins.pipelined.node.program
    program.wait_until(lambda: not processors(twins.pipelined), "without a stream processor")
    program.wait_until(lambda: not own_leases(twins.pipelined), "without a lease", pause=0.2)
    assert stored_by(twins.pipelined) == stored_by(twins.ordinary)
    assert not program.logged("Traceback")


@pytest.mark.parametrize("packing", SOUND)
def test_sound_layers_are_pipelined(twins: Twins, rng: random.Random, packing: str) -> None:
    generated = generate(rng, SOUND[packing])
    image, name = generated.image, publish(twins, generated, rng)
    assert pulls(twins.pipelined, name)
    assert_same_end(twins, name, has_succeeded=True)
    assert [record_of(machine, image.target)["pipelined"] for machine in twins.fleet.machines] == [True, False]
    assert not twins.pipelined.node.program.logged(f"{image.manifest} goes on without pipelining")
    large = image.layers[generated.large]
    assert twins.proxy.sent[str(large)].total() == pytest.approx(len(image.blobs[large]), rel=0.05)


@pytest.mark.parametrize("packing", DAMAGED)
def test_damaged_layers_are_left_to_containerd(twins: Twins, rng: random.Random, packing: str) -> None:
    generated = generate(rng, DAMAGED[packing])
    name = publish(twins, generated, rng)
    assert_same_end(twins, name, has_succeeded=pulls(twins.pipelined, name))
    assert twins.pipelined.node.program.logged(f"{generated.image.manifest} goes on without pipelining")


@dataclass
class Interrupted:
    """A pull that has reached a random point. The registry sends the rest once `hold` is released."""

    name: str
    call: Any
    hold: Hold


@pytest.fixture(params=["within the large layer", "at any time"])
def interrupted(request: pytest.FixtureRequest, twins: Twins, rng: random.Random) -> Iterator[Interrupted]:
    generated = generate(rng, rng.choice(list(SOUND.values())))
    name, machine = publish(twins, generated, rng), twins.pipelined
    large = generated.image.layers[generated.large]
    position = rng.randrange(2, 30) * MIB
    with ExitStack() as stack:
        hold = stack.enter_context(twins.proxy.holding(large, position))
        call = stack.enter_context(pulling_image(machine.containerd.socket, name, USER, PASSWORD))
        if request.param == "at any time":
            time.sleep(rng.uniform(0, 0.3))
        else:
            machine.node.program.wait_until(lambda: pipelined_bytes(machine, large) >= position - MIB, "pipelining")
        yield Interrupted(name, call, hold)


@pytest.mark.parametrize("with_signal", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_pull_outlives_peerd(twins: Twins, interrupted: Interrupted, with_signal: signal.Signals) -> None:
    machine = twins.pipelined
    machine.node.program.end(with_signal)
    interrupted.hold.released.set()
    error = interrupted.call.exception()
    left = machine.containerd.ctr("leases", "ls").stdout.splitlines()
    machine.node.program.start_again()
    twins.fleet.wait_until_advertised()
    assert error is None
    assert all("containerd.io/gc.expire" in line for line in left if line.startswith("peerd-"))
    if leases := own_leases(machine):  # The new process would delete them after two minutes.
        machine.containerd.ctr("leases", "rm", *leases)
    assert_same_end(twins, interrupted.name, has_succeeded=True)


def test_cancelled_pull_leaves_nothing_and_can_be_repeated(twins: Twins, interrupted: Interrupted) -> None:
    machine = twins.pipelined
    interrupted.call.cancel()
    machine.node.program.wait_until(lambda: not processors(machine), "without a stream processor")
    machine.node.program.wait_until(lambda: not own_leases(machine), "without a lease", pause=0.2)
    interrupted.hold.released.set()
    assert_same_end(twins, interrupted.name, has_succeeded=pulls(machine, interrupted.name))


@pytest.mark.parametrize(("free_bytes", "fits"), [(MIB, False), (100 * MIB, True)], ids=["full", "nearly full"])
def test_pull_on_a_disk_that_fills(twins: Twins, interrupted: Interrupted, free_bytes: int, fits: bool) -> None:
    with with_free_space(twins.pipelined, free_bytes):
        interrupted.hold.released.set()
        assert (interrupted.call.exception() is None) == fits
    assert_same_end(twins, interrupted.name, has_succeeded=fits or pulls(twins.pipelined, interrupted.name))
