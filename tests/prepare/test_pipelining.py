"""Pipelined pulls with real containerd: access, peers, second pulls, slow pulls, and the doctor."""

import gzip
import random
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from app.containerd.store.layer_pipe import config_entry
from app.content.digest import Digest
from app.doctor.finding import Severity
from app.doctor.pipelining import check_pipelining
from app.prepare.layers import PIPELINED_BYTES_MIN
from app.settings import load_settings
from tests.containerd.fleet import Machine
from tests.containerd.holding_proxy import Hold
from tests.containerd.kubelet import pulling_image
from tests.containerd.releases import containerd_2
from tests.prepare.generated_images import Layer, image_from
from tests.prepare.pipelined_machines import (
    DISK_BYTES,
    MIB,
    Twins,
    own_leases,
    pipelined_bytes,
    pulls,
    record_of,
    running_twins,
    with_free_space,
)
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.registry import PASSWORD, USER

pytestmark = pytest.mark.system

LARGE_BYTES = PIPELINED_BYTES_MIN + 2 * MIB
PROGRESS_SECONDS = 6
LEFT = "goes on without pipelining"


@pytest.fixture(scope="module")
def twins(new_folder: Callable[[], Path]) -> Iterator[Twins]:
    """containerd discards layers, as on EKS. So it does not pull through its transfer service."""
    images = f'discard_unpacked_layers = true\nimage_pull_progress_timeout = "{PROGRESS_SECONDS}s"'
    with running_twins(new_folder(), containerd_2, images) as twins:
        yield twins


@pytest.fixture
def machine(twins: Twins) -> Iterator[Machine]:
    yield twins.pipelined
    twins.pipelined.node.program.wait_until(lambda: not own_leases(twins.pipelined), "without a lease", pause=0.2)
    twins.fleet.forget()


def large_image(label: str, *above: bytes) -> OciImage:
    return image_of([random_layer(label, LARGE_BYTES), *above], label=label)


@contextmanager
def halfway(twins: Twins, image: OciImage, layer: Digest) -> Iterator[tuple[Any, Hold]]:
    """Pipeline a pull, for which the registry holds half of `layer` back. Yields the call and the hold."""
    machine, name = twins.pipelined, twins.fleet.registry.publish(image, "app", image.target.hex)
    with (
        twins.proxy.holding(layer, LARGE_BYTES // 2) as hold,
        pulling_image(machine.containerd.socket, name, USER, PASSWORD) as call,
    ):
        machine.node.program.wait_until(lambda: pipelined_bytes(machine, layer) > 15 * MIB, "pipelining")
        yield call, hold


def unpacked_bytes(machine: Machine) -> int:
    return sum(file.stat().st_size for file in machine.containerd.folder.glob("root/*overlayfs/snapshots/*/fs/*"))


def test_files_and_chunks_appear_before_the_layer_is_complete(twins: Twins, machine: Machine) -> None:
    image = large_image("early")
    (layer,) = image.layers
    with halfway(twins, image, layer) as (call, hold):
        machine.node.program.wait_until(lambda: unpacked_bytes(machine) > 10 * MIB, "with a part of the file")
        name = twins.fleet.registry.publish(image, "app", image.target.hex)
        with pulling_image(twins.ordinary.containerd.socket, name, USER, PASSWORD) as other:
            machine.node.program.wait_until(lambda: twins.ordinary.transferred() > 10 * MIB, "sharing the layer")
            hold.released.set()
            other.result()
        call.result()
    assert twins.proxy.sent[str(layer)].total() == pytest.approx(len(image.blobs[layer]), rel=0.05)
    record = record_of(machine, image.target)
    assert record["pipelined"]
    assert record["bytes"]["upstream"] + record["bytes"]["peer"] == len(image.blobs[layer])
    machine.node.program.wait_until(lambda: str(layer) not in machine.containerd.blobs(), "with the layer discarded")


def test_layer_is_written_once(twins: Twins, machine: Machine) -> None:
    image = large_image("once")
    written = machine.written()
    with with_free_space(machine, 8 * DISK_BYTES):  # On a small disk, the cache does not rely on containerd's file.
        assert pulls(machine, twins.fleet.registry.publish(image, "app", "once"))
    assert machine.written() - written < LARGE_BYTES // 4
    assert record_of(machine, image.target)["pipelined"]


def test_manifest_with_the_layer_of_another_repository_gets_nothing(twins: Twins, machine: Machine) -> None:
    secret = large_image("secret")
    (layer,) = secret.layers
    assert pulls(twins.ordinary, twins.fleet.registry.publish(secret, "secret"))
    twins.fleet.wait_until_advertised()
    forged = image_of([random_layer("secret", LARGE_BYTES)], label="forged")
    del forged.blobs[layer]
    assert not pulls(machine, twins.fleet.registry.publish(forged, "forged"))
    assert machine.node.program.logged(f"{forged.manifest} {LEFT}")
    assert layer.hex not in f"{machine.contents()} {machine.containerd.blobs()}"
    assert "Committed" not in machine.containerd.ctr("snapshots", "ls").stdout


def test_slow_pull_is_not_cancelled_for_lack_of_progress(twins: Twins, machine: Machine) -> None:
    image = large_image("slow")
    with halfway(twins, image, image.layers[0]) as (call, hold):
        time.sleep(2 * PROGRESS_SECONDS)
        hold.released.set()
        call.result()
    assert record_of(machine, image.target)["pipelined"]


def test_second_pull_is_ordinary_and_waits_only_for_shared_layers(twins: Twins, machine: Machine) -> None:
    first = large_image("first")
    unrelated, related = large_image("unrelated"), large_image("first", random_layer("above", 1000))
    with halfway(twins, first, first.layers[0]) as (call, hold):
        assert pulls(machine, twins.fleet.registry.publish(unrelated, "unrelated"))
        name = twins.fleet.registry.publish(related, "related")
        with pulling_image(machine.containerd.socket, name, USER, PASSWORD) as second:
            machine.node.program.wait_until(
                lambda: related.config.hex in machine.containerd.ctr("content", "active").stdout, "with the second pull"
            )
            hold.released.set()
            second.result()
        call.result()
    assert [record_of(machine, one.target)["pipelined"] for one in (first, unrelated)] == [True, False]
    assert not machine.node.program.logged(f"GET /v2/related/blobs/{first.layers[0]}")


def test_small_image_is_left_alone(twins: Twins, machine: Machine) -> None:
    image = image_of([random_layer("small", 20 * MIB)], label="small")
    assert pulls(machine, twins.fleet.registry.publish(image, "app", "small"))
    assert not record_of(machine, image.target)["pipelined"]


def test_bomb_is_stopped_at_the_reserve_and_left_to_containerd(twins: Twins, machine: Machine) -> None:
    file = tarfile.TarInfo("zeros")
    file.size = 2 * DISK_BYTES
    bomb = gzip.compress(file.tobuf()) + gzip.compress(bytes(MIB)) * (file.size // MIB)
    ballast = random_layer("ballast", LARGE_BYTES)
    image = image_from([Layer(b"", bomb), Layer(ballast, gzip.compress(ballast, 0))], random.Random(0))
    assert not pulls(machine, twins.fleet.registry.publish(image, "app", "bomb"))
    assert machine.node.program.logged(f"{image.manifest} {LEFT}")
    assert machine.node.program.logged(f"GET /v2/app/blobs/{image.layers[0]}")


def test_pull_is_left_alone_if_a_runtime_has_another_snapshotter(twins: Twins, machine: Machine) -> None:
    image, config = large_image("kata"), machine.containerd.config
    text = config.read_text()
    runtime = '[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.kata]'
    machine.containerd.add_to_config([runtime, 'snapshotter = "nydus"'])
    try:
        assert pulls(machine, twins.fleet.registry.publish(image, "app", "kata"))
    finally:
        config.write_text(text)
    assert machine.node.program.logged(f"{image.manifest} {LEFT}: containerd may use the snapshotter nydus")


def test_doctor_tries_the_entry(twins: Twins, machine: Machine, tmp_path: Path) -> None:
    def check(one: Machine, cache_dir: Path) -> tuple[Severity, str, tuple[str, ...]]:
        options = {"containerd_socket": str(one.containerd.socket), "cache_dir": str(cache_dir)}
        finding = check_pipelining(load_settings(options, {}))
        return finding.verdict, finding.seen.replace(",", ":").partition(":")[0], finding.lines

    assert check(machine, machine.cache_dir) == (Severity.OK, "not tried", ())
    name = twins.fleet.registry.publish(image_of([random_layer("any", 1000)], label="any"), "app", "any")
    assert all(pulls(one, name) for one in twins.fleet.machines)
    assert check(machine, machine.cache_dir) == (Severity.OK, "on", ())
    assert check(twins.ordinary, tmp_path) == (Severity.OK, "off", config_entry(tmp_path))
    assert check(machine, tmp_path) == (Severity.WARNING, "off", config_entry(tmp_path))
    assert not list(tmp_path.iterdir())
