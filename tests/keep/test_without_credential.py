"""A node without a credential keeps the private image that a kubelet has pulled on another node."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from tests.containerd.fleet import Fleet, running_fleet
from tests.containerd.kubelet import pull_image
from tests.keep.lists import goals, write_list
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, build_image
from tests.support.registry import PASSWORD, USER
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

FOLLOWED, DELETED = "registry.test/team/followed:1", "registry.test/team/deleted:1"
FIRST, SECOND, PINNED, GONE = (
    build_image(seed=seed, layers=2, layer_size=20_000) for seed in ("first", "second", "pinned", "gone")
)
WITH_DIGEST = f"registry.test/team/pinned:1@{PINNED.target}"


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    """Pods run on the first machine, and the second keeps their images."""
    folder = new_folder()
    entries = [{"image": name, "nodeSelector": {"role": "keeper"}} for name in (FOLLOWED, WITH_DIGEST, DELETED)]
    options = *write_list(folder / "keep.yaml", entries), "--keep-interval", "1s", *PATIENT
    with running_fleet(folder, 2, *options, with_password=True, own={"b": ("--node-label", "role=keeper")}) as fleet:
        yield fleet


def release(fleet: Fleet, repository: str, image: OciImage) -> None:
    """Push an image, let a pod pull it, and wait until it is kept."""
    worker, keeper = fleet.machines
    name = fleet.registry.publish(image, repository)
    assert pull_image(worker.containerd.socket, name, USER, PASSWORD) == str(image.config)

    def is_ready() -> bool:
        listed = (goal for entry, goal in goals(keeper.node).items() if entry.startswith(name))
        return any(
            (one["ready_nodes"], one["version"], one["ready_for"]) == (1, str(image.target), "accepted")
            for one in listed
        )

    wait_until(is_ready, f"{name} is kept")


def test_deletion_is_passed_on(fleet: Fleet) -> None:
    release(fleet, "team/deleted", GONE)
    (repository,) = fleet.registry.storage.glob("**/repositories/team/deleted")
    shutil.rmtree(repository)
    with pytest.raises(grpc.RpcError, match="not found"):
        pull_image(fleet.machines[0].containerd.socket, DELETED, USER, PASSWORD)


def test_keeper_follows_the_tag_and_serves_only_the_accepted_secret(fleet: Fleet) -> None:
    worker, keeper = fleet.machines
    release(fleet, "team/pinned", PINNED)
    release(fleet, "team/followed", FIRST)
    release(fleet, "team/followed", SECOND)
    fleet.registry.program.end()
    worker.node.program.end()
    for name, image in ((FOLLOWED, SECOND), (WITH_DIGEST, PINNED)):
        for login in ((), (USER, "made-up-wrong")):
            with pytest.raises(grpc.RpcError):
                pull_image(keeper.containerd.socket, name, *login)
        assert pull_image(keeper.containerd.socket, name, USER, PASSWORD) == str(image.config)
