"""Several folders in `config_path`.

containerd reads only the first one with an entry, so peerd's entries include the settings of later folders.
"""

import datetime as dt
import ipaddress
import shutil
import ssl
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner, Result
from cryptography.hazmat.primitives.serialization import Encoding

from app.cli import main
from app.cli.authority import issue, new_authority
from app.containerd.mirrors.certificate import MirrorCertificate
from tests.containerd.daemon import Containerd
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host, network
from tests.containerd.registry import serving
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.oci import OciImage, build_image
from tests.support.origin import Origin

pytestmark = pytest.mark.system

OWN_CA_AND_LOGIN = 'ca = "ca.crt"\nclient = [["client.cert", "client.key"]]\n'
LAYOUTS = {
    "Docker's certificates": "",
    "hosts.toml": '[host."{url}"]\n' + OWN_CA_AND_LOGIN,
    # containerd 1.6 cannot read a file without hosts, and uses the certificates next to it.
    "hosts.toml without hosts": 'server = "{url}"\n',
}


@dataclass(frozen=True)
class Machine:
    """A host with two folders in containerd's `config_path`, as on EKS. Addresses serve as names of registries."""

    host: Host
    containerd: Containerd
    first: Path
    second: Path
    certificates: Path

    def pull(self, registry: Origin) -> None:
        """Pull an image as a kubelet does, and remove it."""
        pull_image(self.containerd.socket, f"{registry.netloc}/test/app:v1")
        self.containerd.remove_images()

    def peerd(self, *arguments: str) -> Result:
        """Run a command of peerd with the options for this containerd."""
        options = {"HOSTS_DIR": self.first, "CONTAINERD_CONFIG": self.containerd.config}
        options["CONTAINERD_SOCKET"] = self.containerd.socket
        return CliRunner().invoke(main, arguments, env={f"PEERD_{name}": str(value) for name, value in options.items()})

    @contextmanager
    def serving(self, image: OciImage | None, address: str, tls: ssl.SSLContext, port: int = 0) -> Iterator[Origin]:
        """A registry on this host within this block."""
        with ExitStack() as stack:
            yield self.host.inside(lambda: stack.enter_context(serving(image, address=address, tls=tls, port=port)))

    def serving_as_peerd(self) -> AbstractContextManager[Origin]:
        """An empty registry at peerd's mirror listener, with the key that `peerd hosts install` has created."""
        return self.serving(None, "127.5.0.1", MirrorCertificate(self.first, "127.5.0.1").context(), 61000)


@pytest.fixture(scope="module")
def machine(request: pytest.FixtureRequest, new_folder: Callable[[], Path]) -> Iterator[Machine]:
    """A machine with Debian's containerd, unless a test chooses another release."""
    first, second, certificates = new_folder(), new_folder(), new_folder()
    with network() as net:
        host = net.host(1)
        now = dt.datetime.now(dt.UTC)
        authority = new_authority(days=10, now=now)
        (certificates / "ca.crt").write_bytes(authority.certificate.public_bytes(Encoding.PEM))
        issued = issue(authority, "registry", [ipaddress.ip_address(host.address)], days=10, now=now)
        issued.write(certificates / "client.cert", certificates / "client.key")
        programs = getattr(request, "param", containerd_1)()
        with closing(Containerd(host, hosts_dir=Path(f"{first}:{second}"), programs=programs)) as containerd:
            containerd.start()
            yield Machine(host, containerd, first, second, certificates)


@pytest.fixture
def private_registry(machine: Machine) -> Iterator[Origin]:
    """A registry with a certificate from a private CA. It requires a client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(machine.certificates / "client.cert", machine.certificates / "client.key")
    context.load_verify_locations(machine.certificates / "ca.crt")
    context.verify_mode = ssl.CERT_REQUIRED
    with machine.serving(build_image(), machine.host.address, context) as registry:
        yield registry


def add_registry_folder(root: Path, machine: Machine, registry: Origin, hosts_toml: str) -> None:
    """Create the registry's folder in `root`, with certificates by Docker's file names."""
    folder = root / registry.netloc
    shutil.copytree(machine.certificates, folder)
    if hosts_toml:
        (folder / "hosts.toml").write_text(hosts_toml.format(url=registry.url))


@pytest.mark.parametrize("mirrored", ["the registry", "_default"])
@pytest.mark.parametrize("hosts_toml", LAYOUTS.values(), ids=LAYOUTS.keys())
def test_certificates_in_later_folder_are_used(
    hosts_toml: str, mirrored: str, machine: Machine, private_registry: Origin
) -> None:
    add_registry_folder(machine.second, machine, private_registry, hosts_toml)
    machine.pull(private_registry)
    name = "_default" if mirrored == "_default" else private_registry.netloc
    installed = machine.peerd("hosts", "install", "--hosts", name)
    assert installed.exit_code == 0, installed.output
    with machine.serving_as_peerd() as peerd:
        machine.pull(private_registry)
    assert peerd.asked
    assert machine.peerd("hosts", "restore").exit_code == 0
    assert list(machine.first.iterdir()) == []


def test_certificates_next_to_file_without_hosts_are_used(machine: Machine, private_registry: Origin) -> None:
    add_registry_folder(machine.first, machine, private_registry, LAYOUTS["hosts.toml without hosts"])
    machine.pull(private_registry)
    name = private_registry.netloc
    assert machine.peerd("hosts", "install", "--hosts", name, "--http-addr", "127.0.0.1:9").exit_code == 0
    machine.pull(private_registry)


@pytest.mark.parametrize("machine", [containerd_2], ids=["containerd 2"], indirect=True)
def test_containerd_2_uses_mirror_with_two_folders(machine: Machine, private_registry: Origin) -> None:
    """Before the installation, containerd reads neither folder, so it also lacks the registry's CA certificate."""
    add_registry_folder(machine.second, machine, private_registry, "")
    with pytest.raises(grpc.RpcError, match="certificate signed by unknown authority"):
        machine.pull(private_registry)
    machine.peerd("hosts", "install", "--hosts", private_registry.netloc)
    with machine.serving_as_peerd() as peerd:
        machine.pull(private_registry)
    assert peerd.asked
    assert machine.peerd("hosts", "restore").exit_code == 0
    assert not Path(f"{machine.first}:").exists()
