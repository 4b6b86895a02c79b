"""Private images on machines with containerd 2, pulled like a kubelet, with the credential of the pod."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

from app.cli import main
from app.containerd.config import read_config
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import CREDENTIALS, REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.folders import write_files
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_2
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, build_image
from tests.support.registry import PASSWORD, USER
from tests.support.seeds import sized

pytestmark = pytest.mark.system

MIB = 1 << 20
LAYER_BYTES = sized(3 * MIB // 2, soak=4 * MIB)
"""More than a chunk, and more than a range of `PARALLEL`."""

IMAGES, OLD = "io.containerd.cri.v1.images", "io.containerd.grpc.v1.cri"
FOLDERS = f"""[plugins."{IMAGES}".registry]
config_path = "FIRST:SECOND"
"""
VERSION_2 = f"""[plugins."{OLD}".registry]
config_path = "FIRST:SECOND"
[plugins."{OLD}"]
"""
PARALLEL = "max_concurrent_downloads = 4\nconcurrent_layer_fetch_buffer = 1048576\n"


@dataclass(frozen=True)
class Configuration:
    """The configuration of a machine's containerd.

    Attributes:
        text: added to the common part of `config.toml`.
        drop_in: text of an imported file.
        is_local: whether the CRI plugin pulls without the transfer service.
        is_parallel: whether containerd requests several ranges of a layer at a time.
    """

    text: str
    version: int = 3
    drop_in: str = ""
    is_local: bool = False
    is_parallel: bool = False


CONFIGURATIONS = {
    "one folder": Configuration(f'[plugins."{IMAGES}".registry]\nconfig_path = "FIRST"\n'),
    "two folders": Configuration(FOLDERS),
    "local pulls": Configuration(f'[plugins."{IMAGES}"]\nuse_local_image_pull = true\n{FOLDERS}', is_local=True),
    "ranges of a layer": Configuration(
        f'[plugins."io.containerd.transfer.v1.local"]\n{PARALLEL}{FOLDERS}', is_parallel=True
    ),
    "ranges of a layer, local pulls": Configuration(
        f'[plugins."{IMAGES}"]\n{PARALLEL}{FOLDERS}', is_local=True, is_parallel=True
    ),
    # In the section of containerd 1, containerd 2 ignores new settings, but uses older ones.
    "version 2": Configuration(VERSION_2 + "use_local_image_pull = true\n", version=2),
    "version 2, local pulls": Configuration(VERSION_2 + "max_concurrent_downloads = 2\n", version=2, is_local=True),
    "drop-in file": Configuration(
        f'[plugins."{IMAGES}"]\nimage_pull_with_sync_fs = true\n',
        drop_in=f"version = 3\n{FOLDERS}",
        is_local=True,
    ),
}


@pytest.fixture(scope="module", params=["cluster", "upstream"])
def fleet(request: pytest.FixtureRequest, new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    """For each value of `--consent`: three machines that discard unpacked layers, and a registry with a password."""
    containerd = partial(Containerd, programs=containerd_2(), images="discard_unpacked_layers = true")
    options = ("--consent", request.param, *PATIENT)
    with running_fleet(new_folder(), 3, *options, with_password=True, containerd=containerd) as fleet:
        yield fleet


def pull(machine: Machine, name: str, image: OciImage) -> None:
    """Pull a private image, and wait until containerd has discarded its layers."""
    assert pull_image(machine.containerd.socket, name, USER, PASSWORD) == str(image.config)
    layers = {str(layer) for layer in image.layers}
    machine.node.program.wait_until(lambda: not layers & machine.containerd.blobs(), "without unpacked layers")


def uploaded_bytes(fleet: Fleet) -> float:
    """Bytes that nodes have sent to each other so far."""
    return sum(machine.node.settled_metric("peerd_uploaded_bytes_total") for machine in fleet.machines)


def test_second_and_third_pull_come_from_peers(fleet: Fleet) -> None:
    image = build_image(seed="private", layers=sized(2, soak=3), layer_size=LAYER_BYTES)
    name = fleet.registry.publish(image, "team/private")
    size = sum(map(len, image.blobs.values()))
    first, *others = fleet.machines
    written = first.written()
    pull(first, name, image)
    for machine in others:
        fleet.wait_until_advertised()
        from_registry, from_peers = fleet.registry.sent(image), uploaded_bytes(fleet)
        pull(machine, name, image)
        assert fleet.registry.sent(image) - from_registry <= 0.05 * size
        assert uploaded_bytes(fleet) - from_peers >= 0.95 * size
    first.node.program.wait_until(lambda: first.written() - written >= 0.95 * size, "with its own copy")


def test_pull_without_credential_gets_no_bytes(fleet: Fleet) -> None:
    image = build_image(seed="secret", layers=1, layer_size=MIB)
    name = fleet.registry.publish(image, "team/secret")
    pull(fleet.machines[0], name, image)
    fleet.wait_until_advertised()
    for machine in fleet.machines:
        machine.containerd.remove_images()
        served = machine.served()
        with pytest.raises(grpc.RpcError, match="authorization failed"):
            pull_image(machine.containerd.socket, name)
        assert machine.served() == served
        assert not {str(digest) for digest in image.blobs} & machine.containerd.blobs()


@pytest.fixture(scope="module")
def existing_image(fleet: Fleet) -> tuple[OciImage, str]:
    """An image that the first machine pulled while its node was stopped, and the image's name."""
    image = build_image(seed="existing_image", layers=sized(1, soak=2), layer_size=LAYER_BYTES)
    name = fleet.registry.publish(image, "team/held")
    first = fleet.machines[0]
    with first.node.program.stopped():
        first.pull(name, "--user", CREDENTIALS, mirrored=False)
    fleet.wait_until_advertised()
    return image, name


@pytest.fixture(scope="module")
def machine(fleet: Fleet) -> Iterator[Machine]:
    """The last machine, whose containerd the tests configure."""
    machine = fleet.machines[-1]
    before = machine.containerd.config.read_text()
    yield machine
    machine.containerd.stop()
    machine.containerd.config.write_text(before)
    machine.containerd.start()


@pytest.mark.parametrize("fleet", ["cluster"], indirect=True)
@pytest.mark.parametrize("configuration", CONFIGURATIONS.values(), ids=CONFIGURATIONS.keys())
def test_pull_from_peer_with_each_configuration(
    fleet: Fleet, existing_image: tuple[OciImage, str], machine: Machine, configuration: Configuration, tmp_path: Path
) -> None:
    image, name = existing_image
    machine.forget()
    containerd = machine.containerd

    def with_folders(text: str) -> str:
        return text.replace("FIRST", f"{tmp_path}/first").replace("SECOND", f"{tmp_path}/second")

    drop_in = containerd.folder / "conf.d/mirrors.toml"
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text(with_folders(configuration.drop_in))
    containerd.stop()
    containerd.configure('[debug]\nlevel = "debug"\n' + with_folders(configuration.text), version=configuration.version)
    containerd.start()
    # With a new key, the test would have to wait until the node has noticed the new `config_path`.
    write_files(tmp_path / "first", {key.name: key.read_text() for key in machine.mirrors.glob(".peerd-*.key")})
    options = {
        "HOSTS": REGISTRY_NAME,
        "REGISTRY": f"{REGISTRY_NAME}={fleet.registry.url}",
        "CONTAINERD_CONFIG": containerd.config,
        "CONTAINERD_SOCKET": containerd.socket,
    }
    environ = {f"PEERD_{key}": str(value) for key, value in options.items()}
    installed = CliRunner().invoke(main, ["hosts", "install"], env=environ)
    assert installed.exit_code == 0, installed.output

    from_registry, from_peers = fleet.registry.sent(image), uploaded_bytes(fleet)
    containerd_log, written = len(containerd.log()), machine.written()
    assert pull_image(containerd.socket, name, USER, PASSWORD) == str(image.config)
    assert machine.written() - written < LAYER_BYTES // 2, "only containerd writes the layers"
    assert machine.has(image)
    assert fleet.registry.sent(image) == from_registry
    assert uploaded_bytes(fleet) - from_peers >= sum(len(image.blobs[layer]) for layer in image.layers)

    # The configuration is effective, and peerd interprets it like containerd.
    log_line = "using client.Pull()" if configuration.is_local else "using transfer service"
    assert log_line in containerd.log()[containerd_log:]
    requests = "\n".join(line for line in containerd.log()[containerd_log:].splitlines() if 'msg="do request"' in line)
    assert all((requests.count(f"/blobs/{layer}") > 1) == configuration.is_parallel for layer in image.layers)
    config = read_config(containerd.config, containerd.programs.release)
    assert config.is_joined == (len(config.config_path) > 1 and not configuration.is_local)
