"""Machines get images from each other, with real containerd, registry and nodes on separate hosts."""

import hashlib
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from app.access.rules.facts import content_id
from app.cache.layout import Layout
from app.content.key import ContentKey
from tests.containerd.fleet import Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.support.needs import installed
from tests.support.nodes import PATIENT, AtLeast
from tests.support.oci import OciImage, build_image, image_of, layer, random_layer
from tests.support.seeds import sized
from tests.support.tables import Figures
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

MIB = 1 << 20
LAYER_BYTES = sized(MIB // 2, soak=2 * MIB)
EXISTING_LAYER_BYTES = sized(2 * MIB, soak=5 * MIB)
LARGE_LAYER_BYTES = 150 * MIB
WITHDRAWN_WITHIN_SECONDS = 5
"""The goal in the printed table. The test waits longer, because this machine may be busy."""


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    """Three machines.

    Node b reads containerd's blobs through its API, which is the default. The others read its files.
    """
    with running_fleet(new_folder(), 3, *PATIENT, by_api={"b"}) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def busybox() -> bytes:
    """A static program for containers without other files."""
    return Path(installed("busybox", "busybox-static")).read_bytes()


@pytest.fixture(scope="module")
def make_image(busybox: bytes) -> Callable[[str], OciImage]:
    """Creates images with a shell and three layers of random data."""
    return lambda label: image_of(
        [layer({"bin/busybox": busybox}), *(random_layer(f"{label}/{n}", LAYER_BYTES) for n in range(3))], label=label
    )


def test_ctr_pulls_from_peers(fleet: Fleet, make_image: Callable[[str], OciImage], busybox: bytes) -> None:
    a, b, c = fleet.machines
    image = make_image("ctr")
    name = fleet.registry.publish(image, "team/ctr")
    a.pull(name)
    assert a.has(image)
    fleet.wait_until_advertised()
    request_count = len(fleet.registry.log())
    for machine in (b, c):
        machine.pull(name)
        assert machine.has(image)
        output = machine.run(name, "/bin/busybox", "sha256sum", "/bin/busybox")
        assert output.split() == [hashlib.sha256(busybox).hexdigest(), "/bin/busybox"]
    later = fleet.registry.log()[request_count:]
    assert not [line for line in later if "/blobs/" in line.target], "B and C request no blob from the registry"


@pytest.mark.smoke
def test_kubelet_pulls_from_peers(fleet: Fleet, make_image: Callable[[str], OciImage]) -> None:
    a, b, c = fleet.machines
    image = make_image("kubelet")
    name = fleet.registry.publish(image, "team/kubelet")
    before = sum(a.served().values())
    assert pull_image(a.containerd.socket, name) == str(image.config)
    assert a.has(image)
    assert sum(a.served().values()) - before > 3 * LAYER_BYTES, "containerd uses the mirror in its config_path"
    fleet.wait_until_advertised()
    request_count = len(fleet.registry.log())
    for machine in (b, c):
        assert pull_image(machine.containerd.socket, name) == str(image.config)
        assert machine.has(image)
        assert machine.run(name, "/bin/busybox", "echo", "runs") == "runs\n"
    assert not [line for line in fleet.registry.log()[request_count:] if "/blobs/" in line.target]


def fetch_before_peerd_starts(machine: Machine, name: str) -> None:
    """Download an image while the node is stopped, and start the node with an empty cache."""
    node = machine.node
    node.program.end()
    shutil.rmtree(machine.cache_dir)
    machine.fetch(name, mirrored=False)
    node.program.start_again()
    node.program.wait_until(lambda: node.members()[node.name]["keys"] > 0, "sharing what containerd has")


@pytest.mark.parametrize(
    ("registry_state", "holder"),
    [pytest.param("stopped", 0, id="files", marks=pytest.mark.smoke), pytest.param("unplugged", 1, id="API")],
)
def test_existing_image_is_shared_without_registry(fleet: Fleet, registry_state: str, holder: int) -> None:
    a, b = fleet.machines[holder], fleet.machines[2]
    image = build_image(seed=f"before {registry_state}", layers=2, layer_size=EXISTING_LAYER_BYTES)
    name = fleet.registry.publish(image, f"team/before-{registry_state}")
    fetch_before_peerd_starts(a, name)
    content, facts = content_id(ContentKey.of_digest(image.target)), Layout(a.cache_dir).facts
    a.node.program.wait_until(
        lambda: any(content in file.read_text() for file in facts.glob("*.log")), "learning that the image is public"
    )
    fleet.wait_until_advertised()
    b.host.limit_connection_attempts(3)  # That still takes longer than --mirror-timeout.
    away = fleet.registry.program.stopped() if registry_state == "stopped" else fleet.registry.host.unplugged()
    with a.node.counting("peerd_uploaded_bytes_total", AtLeast(2 * EXISTING_LAYER_BYTES)), away:
        b.pull(name)
    assert b.has(image)
    assert a.node.metric("peerd_corrupt_chunks_total") == 0
    kept = {content["digest"] for content in a.contents() if content["source"] != "containerd"}
    assert not kept & {str(digest) for digest in image.digests}, "A has no second copy"


@pytest.fixture(scope="module")
def large_image(fleet: Fleet) -> tuple[OciImage, str]:
    """An image in the registry, and its name."""
    image = build_image(seed="large", layers=1, layer_size=LARGE_LAYER_BYTES)
    return image, fleet.registry.publish(image, "team/large")


@pytest.fixture
def forgetting(fleet: Fleet) -> Iterator[None]:
    """Removes all images from the machines after the test."""
    yield
    fleet.forget()


@pytest.mark.usefixtures("forgetting")
@pytest.mark.parametrize("holder", sized([1], soak=[0, 1]), ids=lambda holder: ("files", "API")[holder])
def test_first_pull_from_containerd_of_peer_takes_nothing_from_registry(
    fleet: Fleet, large_image: tuple[OciImage, str], holder: int
) -> None:
    """The peer hashes the whole layer before it sends the first chunk, which takes longer than a usual response.

    It takes longest through containerd's API.
    """
    a, b = fleet.machines[holder], fleet.machines[2]
    image, name = large_image
    fetch_before_peerd_starts(a, name)
    fleet.wait_until_advertised()
    before = fleet.registry.sent(image)
    b.fetch(name)
    assert b.has(image)
    assert fleet.registry.sent(image) - before < LARGE_LAYER_BYTES / 100


def test_deleted_image_is_withdrawn(fleet: Fleet, figures: Figures) -> None:
    a, b, _ = fleet.machines
    image = build_image(seed="deleted", layers=2, layer_size=MIB)
    name = fleet.registry.publish(image, "team/deleted")
    fetch_before_peerd_starts(a, name)
    fleet.wait_until_advertised()
    held = b.node.members()["a"]["keys"]
    a.containerd.ctr("images", "rm", name)
    deleted = time.monotonic()
    b.node.program.wait_until(
        lambda: b.node.members()["a"]["keys"] <= held - len(image.digests), "informed of the deletion"
    )
    seconds = f"{time.monotonic() - deleted:.2f}"
    figures(
        "containerd", {"what": "a deleted image is withdrawn", "seconds": seconds, "goal": WITHDRAWN_WITHIN_SECONDS}
    )
    assert not {str(digest) for digest in image.digests} & {content["digest"] for content in a.contents()}
    before = fleet.registry.sent(image)
    b.pull(name)
    assert b.has(image)
    wait_until(lambda: fleet.registry.sent(image) - before >= 2 * MIB, "B gets the image from the registry")
