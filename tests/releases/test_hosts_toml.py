"""containerd keeps pulling while its node is upgraded from the last release, rolled back, and uninstalled."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import Programs, containerd_1, containerd_2
from tests.releases.nodes import THIS_TREE, install
from tests.support.commands import output_of
from tests.support.oci import build_image
from tests.support.program import Program
from tests.support.registry import PASSWORD, USER
from tests.support.releases import LAST_RELEASE, Release
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system


@contextmanager
def pulling(fleet: Fleet) -> Iterator[Callable[[], None]]:
    """Pull one new private image after another within this block, and fail if a pull fails.

    Yields a function that waits for one more whole pull.
    """
    has_ended = threading.Event()
    pulled: list[str] = []

    def pull_until_ended() -> None:
        for tag in map(str, itertools.count()):
            if has_ended.is_set():
                return
            name = fleet.registry.publish(build_image(seed=tag, layers=2, layer_size=200_000), "app", tag)
            pulled.append(pull_image(fleet.machines[0].containerd.socket, name, USER, PASSWORD))

    def wait_for_pull() -> None:
        count = len(pulled) + 2
        wait_until(lambda: len(pulled) >= count or pulls.done(), "a pull")

    with ThreadPoolExecutor(1) as thread:
        pulls = thread.submit(pull_until_ended)
        try:
            yield wait_for_pull
        finally:
            has_ended.set()
            pulls.result()


def wait_until_served(machine: Machine, program: Program, wait_for_pull: Callable[[], None]) -> None:
    """Wait until a pull that begins from now on has gone through peerd."""
    wait_for_pull()
    served = machine.node.metric("peerd_served_bytes_total")
    program.wait_until(lambda: machine.node.metric("peerd_served_bytes_total") > served, "serving")


@pytest.mark.parametrize(
    ("programs", "takes_over", "restoring"),
    [
        (containerd_1, False, THIS_TREE),
        (containerd_1, True, LAST_RELEASE),
        (containerd_2, False, LAST_RELEASE),
        (containerd_2, True, THIS_TREE),
    ],
    ids=lambda value: getattr(value, "__name__", str(value)),
)
def test_no_pull_fails(
    tmp_path: Path, programs: Callable[[], Programs], takes_over: bool, restoring: Release | None
) -> None:
    """`restoring` is the version whose `peerd hosts restore` runs in the end."""
    command = install(tmp_path / "peerd", LAST_RELEASE)
    containerd = partial(Containerd, programs=programs())
    with (
        running_fleet(tmp_path, 1, with_password=True, containerd=containerd, peerd=command) as fleet,
        ExitStack() as stack,
    ):
        [machine] = fleet.machines
        file = machine.mirrors / REGISTRY_NAME / "hosts.toml"
        file.unlink()  # After the restore, containerd needs this original file to find the registry.
        original = (machine.plain / REGISTRY_NAME / "hosts.toml").read_text()
        file.write_text(original)
        folder = "--hosts-dir", machine.mirrors, "--containerd-socket", machine.containerd.socket
        program = machine.node.program
        wait_for_pull = stack.enter_context(pulling(fleet))

        for count, release in enumerate((LAST_RELEASE, THIS_TREE, LAST_RELEASE, THIS_TREE), start=2):
            install(command, release)
            if not takes_over:
                program.end()
            variables = ["env", f"PEERD_TAKE_OVER={takes_over}"]  # As the chart's init container does.
            output_of([*variables, command, "hosts", "install", "--hosts", REGISTRY_NAME, *folder])
            if takes_over:
                wait_until_served(machine, program, wait_for_pull)
            wait_for_pull()
            successor = program.beside("--take-over")
            stack.callback(successor.end)
            successor.wait_for_log("a is ready", count)
            program.end()
            program = successor

            assert "https://127.5.0.1:61000" in file.read_text()
            wait_until_served(machine, program, wait_for_pull)

        output_of([install(command, restoring), "hosts", "restore", *folder])
        program.end()
        wait_for_pull()
        assert file.read_text() == original
        assert sorted(path.name for path in machine.mirrors.rglob("*")) == sorted(["hosts.toml", REGISTRY_NAME])
