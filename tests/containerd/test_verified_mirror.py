"""containerd pulls through peerd with TLS, and sends no request to another program at peerd's address."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import main
from app.containerd.mirrors.certificate import MirrorCertificate, ca_file, certificate_in, key_file, new_key
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.registry import serving
from tests.containerd.releases import Programs, with_each_release
from tests.support.nodes import PATIENT
from tests.support.oci import build_image
from tests.support.registry import PASSWORD, USER
from tests.upstream.certificates import Authority

pytestmark = [pytest.mark.system, with_each_release]

HOST = "127.5.0.1"
PORT = 61000
LAYER_BYTES = 5 << 20


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path], programs: Programs) -> Iterator[Fleet]:
    """One machine, and a registry that wants a password."""
    containerd = partial(Containerd, programs=programs)
    with running_fleet(new_folder(), 1, *PATIENT, with_password=True, containerd=containerd) as fleet:
        yield fleet


def pull_new_image(fleet: Fleet, seed: str) -> None:
    """Pull a private image as a kubelet does. Fails unless containerd gets the registry's image."""
    image = build_image(seed=seed, layers=1, layer_size=LAYER_BYTES)
    name = fleet.registry.publish(image, "app", seed)
    assert pull_image(fleet.machines[0].containerd.socket, name, USER, PASSWORD) == str(image.config)


def is_pulled_through_peerd(fleet: Fleet, seed: str) -> bool:
    node = fleet.machines[0].node
    before = node.settled_metric("peerd_served_bytes_total")
    pull_new_image(fleet, seed)
    return node.settled_metric("peerd_served_bytes_total") - before >= LAYER_BYTES


def test_pull_goes_through_the_mirror_listener(fleet: Fleet) -> None:
    assert "127.0.0.1" not in (fleet.machines[0].mirrors / REGISTRY_NAME / "hosts.toml").read_text()
    assert is_pulled_through_peerd(fleet, "usual")


def test_mirror_listener_accepts_tls_1_2(fleet: Fleet) -> None:
    [machine] = fleet.machines
    context = ssl.create_default_context(cafile=ca_file(machine.mirrors, HOST))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with closing(HTTPSConnection(HOST, PORT, context=context, timeout=60)) as connection:
        machine.host.inside(connection.connect)
        connection.request("GET", "/v2/")
        assert connection.getresponse().status == 200


def test_other_program_at_the_address_gets_no_request(fleet: Fleet, tmp_path: Path) -> None:
    [machine] = fleet.machines
    key_file(tmp_path, HOST).write_text(new_key(HOST))
    contexts: dict[str, ssl.SSLContext | None] = {
        "plain": None,
        "other-ca": Authority(tmp_path / "authority").server(HOST),
        "other-node": MirrorCertificate(tmp_path, HOST).context(),
    }
    with machine.node.program.stopped():
        for kind, tls in contexts.items():
            with ExitStack() as stack:
                other_program = serving(build_image(seed="other"), address=HOST, port=PORT, tls=tls)
                other = machine.host.inside(partial(stack.enter_context, other_program))
                pull_new_image(fleet, kind)
            assert other.asked == []
    assert is_pulled_through_peerd(fleet, "after-restart")


def test_deleted_key_fails_no_pull_and_is_replaced(fleet: Fleet) -> None:
    [machine] = fleet.machines
    key, ca = key_file(machine.mirrors, HOST), ca_file(machine.mirrors, HOST)
    with machine.node.program.stopped():
        key.unlink()
        pull_new_image(fleet, "without-key")
    assert is_pulled_through_peerd(fleet, "new-key")

    key.unlink()
    pull_new_image(fleet, "key-in-memory")
    machine.node.program.wait_until(lambda: certificate_in(key) == ca.read_text(), "replacing its key")
    assert is_pulled_through_peerd(fleet, "third-key")


def test_running_node_follows_peerd_hosts(fleet: Fleet) -> None:
    [machine] = fleet.machines
    folder = "--hosts-dir", str(machine.mirrors), "--containerd-socket", str(machine.containerd.socket)
    registry = "--hosts", REGISTRY_NAME, "--registry", f"{REGISTRY_NAME}={fleet.registry.url}"
    assert CliRunner().invoke(main, ["hosts", "restore", *folder]).exit_code == 0
    assert list(machine.mirrors.iterdir()) == []
    assert CliRunner().invoke(main, ["hosts", "install", *folder, *registry]).exit_code == 0
    assert is_pulled_through_peerd(fleet, "installed")
