"""Builds peerd's image from its Dockerfile, and the other images that the scenarios need."""

import shutil
from dataclasses import replace
from pathlib import Path

from app import __version__
from tests.compose.daemon import building, images_folder
from tests.support.needs import installed
from tests.support.registry import running_registry
from tests.support.releases import ROOT, Release

CURRENT = f"registry.example/peerd:{__version__}"
PAUSE = "registry.k8s.io/pause:e2e"
CLIENTS = ("quay.io/curl/curl:latest", "quay.io/skopeo/stable:latest")
"""The names in docs/files.md. Both stand for one image with curl, skopeo and huggingface_hub."""

MACHINE_IMAGE = "machine-image.tar"
"""The archive with the images that a node needs in order to join during an outage."""

_BUILD_SECONDS = 1200


def image_of_release(release: Release) -> str:
    return f"registry.example/peerd:released-{release.version}"


def build_images(folder: Path, ca: Path, release: Release) -> None:
    """Write a registry's storage to `folder`/data, and MACHINE_IMAGE next to it."""
    context = folder / "context"
    context.mkdir()
    busybox = installed("busybox", "busybox-static")
    for file in (Path(__file__).with_name("Dockerfile"), ROOT / "requirements/hub.txt", busybox, ca):
        shutil.copy(file, context)
    with (
        images_folder() as cache,
        building(cache) as daemon,
        running_registry(folder, host=replace(daemon.host, address="127.0.0.1"), port=5502) as registry,
    ):

        def build(*arguments: str) -> None:
            daemon.docker("build", "--network=host", *arguments, seconds_max=_BUILD_SECONDS)

        def push(target: str, name: str) -> None:
            local = f"{registry.netloc}/{name.partition('/')[2]}"
            build(f"--target={target}", f"--tag={name}", f"--tag={local}", str(context))
            daemon.docker("push", local, seconds_max=_BUILD_SECONDS)

        daemon.call(ROOT / "scripts/stand_in_images.sh", "base", seconds_max=_BUILD_SECONDS)
        build("--tag=peerd:e2e", str(ROOT))
        push("current", CURRENT)
        push("pause", PAUSE)
        for name in CLIENTS:
            push("clients", name)
        shutil.copytree(release.tree, context / "release", ignore=shutil.ignore_patterns("__pycache__"))
        push("release", image_of_release(release))
        daemon.docker("save", f"--output={folder / MACHINE_IMAGE}", CURRENT, PAUSE)
