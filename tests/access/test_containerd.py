"""Pulls of a private image from nodes with `--consent upstream`."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.containerd.fleet import CREDENTIALS, REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, build_image
from tests.support.registry import AUTHORIZATION
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

REPOSITORY = "team/secret"
LAYER_BYTES = 2_000_000
USER = {"Authorization": AUTHORIZATION}


@pytest.fixture(scope="module")
def image() -> OciImage:
    return build_image(seed="consent", layers=2, layer_size=LAYER_BYTES)


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path], image: OciImage) -> Iterator[Fleet]:
    """Two machines whose nodes have cached the image. The nodes also have a password for it."""
    config = write_auths(new_folder(), {REGISTRY_NAME: {"auth": AUTHORIZATION.removeprefix("Basic ")}})
    options = ("--consent", "upstream", "--registry-auth", str(config))
    with running_fleet(new_folder(), 2, *options, *PATIENT, with_password=True) as fleet:
        fleet.registry.publish(image, REPOSITORY)
        for machine in fleet.machines:
            for path in paths(image):
                reply = machine.node.ask(path, headers=USER)
                assert reply.correct, (path, reply)
        yield fleet


def paths(image: OciImage) -> list[str]:
    """The paths of all manifests and blobs of the image."""
    kinds = [
        (digest, "manifests" if "manifest" in kind or "index" in kind else "blobs")
        for digest, kind in image.media_types.items()
    ]
    return [f"/v2/{REPOSITORY}/{kind}/{digest}?ns={REGISTRY_NAME}" for digest, kind in kinds]


def pull_with_login(machine: Machine, image: OciImage) -> float:
    """Pull the image with a login. Returns how many bytes the machine's node sent meanwhile."""
    before = sum(machine.served().values())
    machine.pull(f"{REGISTRY_NAME}/{REPOSITORY}:1", "--user", CREDENTIALS)
    assert machine.has(image)
    return sum(machine.served().values()) - before


@pytest.mark.smoke
def test_pull_with_login_uses_cached_content(fleet: Fleet, image: OciImage) -> None:
    for machine in fleet.machines:
        sent = fleet.registry.sent(image)
        assert pull_with_login(machine, image) >= 2 * LAYER_BYTES
        assert fleet.registry.sent(image) - sent < 100, "consent requires one byte of each blob"


@pytest.mark.smoke
def test_pull_without_login_fails(fleet: Fleet, image: OciImage) -> None:
    machine = fleet.machines[0]
    machine.containerd.remove_images()
    for mirrors in (machine.mirrors, machine.plain):
        run = machine.containerd.ctr(
            *("images", "pull", "--hosts-dir", mirrors, f"{REGISTRY_NAME}/{REPOSITORY}:1"), check=False
        )
        assert run.returncode != 0
        assert "401 Unauthorized" in run.stderr
    assert not {str(digest) for digest in image.blobs} & machine.containerd.blobs()


@pytest.mark.smoke
def test_containerd_content_requires_consent(fleet: Fleet, image: OciImage) -> None:
    """Only B's containerd has the image. The caches of both nodes are empty."""
    a, b = fleet.machines
    pull_with_login(b, image)
    fleet.wait_until_advertised()
    for machine in fleet.machines:
        for content in machine.contents():
            if content["source"] != "containerd":
                machine.node.ask(f"/api/v1/contents/{content['key']}", method="DELETE")
    a.containerd.remove_images()
    fleet.wait_until_advertised()
    for machine in fleet.machines:
        for path in paths(image):
            assert machine.node.ask(path).status == 404
            assert machine.node.ask(path, headers={"Authorization": "Basic bm9ib2R5Om5vdGhpbmc="}).status == 404
    sent = fleet.registry.sent(image)
    for machine in fleet.machines:
        for path, data in zip(paths(image), image.blobs.values(), strict=True):
            reply = machine.node.ask(path, headers=USER)
            assert (reply.status, reply.body) == (200, data)
    # Consent requires one byte of each blob.
    assert fleet.registry.sent(image) - sent < LAYER_BYTES
