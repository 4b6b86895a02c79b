"""A registry with its own CA, client certificates and a token server works the same with and without peerd.

The token server has the same CA, and wants a client certificate too.
"""

import base64
import itertools
import json
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import pytest

from app.containerd.mirrors.certificate import key_file
from tests.containerd.daemon import CALL_SECONDS_MAX, Containerd
from tests.containerd.fleet import HostedNode
from tests.containerd.folders import write_files
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host, Network, network
from tests.containerd.releases import Programs, containerd_1, containerd_2
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.go_programs import folder_of
from tests.support.nodes import end_node
from tests.support.oci import build_image
from tests.support.origin import Origin
from tests.support.registry import PASSWORD, USER, running_registry
from tests.support.slow_line import slow_line
from tests.support.token_server import TokenServer
from tests.upstream.certificates import Authority

pytestmark = pytest.mark.system

REGISTRY = "198.18.0.100"
TOKEN_PORT = 8443
LAYER_BYTES = 200_000
NOBODY = "65534"

_tags = itertools.count()
_host_numbers = itertools.count(1)


@dataclass(frozen=True)
class Company:
    """A network with the registry. Each client with a certificate may pull `public`, and `USER` also `private`."""

    network: Network
    storage: Path
    ca: str
    client: str
    """A key and its certificate."""

    def publish(self, repository: str) -> str:
        """Store a new image, and return its name."""
        tag = str(next(_tags))
        build_image(seed=tag, layers=1, layer_size=LAYER_BYTES).publish(self.storage, repository, tag)
        return f"{REGISTRY}/{repository}:{tag}"

    def files(self, layout: str) -> dict[str, str]:
        """The files that configure a client, in containerd's layout or in Docker's."""
        if layout == "Docker":
            return {"ca.crt": self.ca, "client.cert": self.client, "client.key": self.client}
        settings = f'server = "https://{REGISTRY}"\nca = "ca.pem"\nclient = "client.pem"\n[host]\n'
        return {"ca.pem": self.ca, "client.pem": self.client, "hosts.toml": settings}


@pytest.fixture(scope="module")
def company(new_folder: Callable[[], Path]) -> Iterator[Company]:
    folder = new_folder()
    servers, clients = Authority(folder / "servers", "servers"), Authority(folder / "clients", "clients")
    with ExitStack() as stack:
        net = stack.enter_context(network())
        host = net.host(100)
        origin = host.inside(lambda: stack.enter_context(Origin.running(servers.server(REGISTRY, clients_of=clients))))
        relay = slow_line(REGISTRY, ("127.0.0.1", urlsplit(origin.url).port), 0, port=TOKEN_PORT)
        host.inside(lambda: stack.enter_context(relay))
        auth = TokenServer(origin, folder, {f"{USER}:{PASSWORD}": ["private"]}, public=["public"]).config
        auth["token"]["realm"] = f"https://{REGISTRY}:{TOKEN_PORT}/token"
        tls = servers.issue(REGISTRY)
        stack.enter_context(running_registry(folder, auth=auth, host=host, port=443, tls=tls, client_ca=clients.ca))
        yield Company(net, folder / "data", servers.ca.read_text(), clients.issue("node").read_text())


@dataclass(frozen=True)
class Machine:
    """A host with containerd. All users may read `folder`, which has containerd's mirror folder."""

    host: Host
    containerd: Containerd
    folder: Path

    @property
    def mirrors(self) -> Path:
        return self.folder / "certs.d"

    @contextmanager
    def peerd(self, folder: Path) -> Iterator[HostedNode]:
        """Run a node that mirrors the registry within this block. Its `hosts.toml` stays."""
        command = (
            *(forked_peerd(), "serve", "--membership", "static", "--hosts", REGISTRY),
            # peerd would follow the challenge by itself in a private network, but this one is for tests.
            *("--upstream-allow", f"{REGISTRY}:{TOKEN_PORT}"),
            *("--cache-dir", folder / "cache", "--cache-min-free", "0"),
            *("--containerd-socket", self.containerd.socket, "--containerd-config", self.containerd.config),
        )
        node = HostedNode.start("a", self.host, command, folder / "peerd.log")
        try:
            node.program.wait_until_ready()
            yield node
        finally:
            end_node(node)

    def kubelet_pulls(self, name: str, password: str | None) -> bool:
        """Whether a pull by CRI succeeds."""
        try:
            pull_image(self.containerd.socket, name, password and USER, password or "")
        except grpc.RpcError as error:
            print(error)
            return False
        return True

    def nerdctl_pulls(self, name: str, password: str | None) -> bool:
        """Whether a pull by nerdctl succeeds."""
        login = {"auth": base64.b64encode(f"{USER}:{password}".encode()).decode()}
        write_files(self.folder, {"docker/config.json": json.dumps({"auths": {REGISTRY: login} if password else {}})})
        places = "--address", self.containerd.socket, "--data-root", self.folder / "nerdctl"
        run = self.nerdctl(*places, "pull", "--quiet", "--unpack=false", name)
        print(run.stderr)
        return run.returncode == 0

    def nerdctl(self, *arguments: str | Path, user: str = "0") -> subprocess.CompletedProcess[str]:
        """Run nerdctl with this user ID. Its home is `folder`."""
        # The program may be in a folder that only root can enter.
        with (folder_of("nerdctl") / "nerdctl").open("rb") as program:
            command = self.host.command(
                *("setpriv", "--reuid", user, "--regid", user, "--clear-groups"),
                *("env", "--ignore-environment", f"HOME={self.folder}"),
                *(f"XDG_RUNTIME_DIR={self.folder}", f"DOCKER_CONFIG={self.folder / 'docker'}"),
                *(f"/proc/self/fd/{program.fileno()}", "--hosts-dir", self.mirrors, *arguments),
            )
            return completed(command, timeout=CALL_SECONDS_MAX, pass_fds=[program.fileno()])


@contextmanager
def running_machine(company: Company, programs: Programs, layout: str) -> Iterator[Machine]:
    host = company.network.host(next(_host_numbers))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        write_files(folder / "certs.d" / REGISTRY, company.files(layout))
        with closing(Containerd(host, folder / "certs.d", programs=programs)) as containerd:
            containerd.start()
            yield Machine(host, containerd, folder)


@pytest.mark.parametrize("layout", ["containerd", "Docker"])
@pytest.mark.parametrize(
    ("programs", "client", "mirrored"),
    [
        pytest.param(containerd_1, Machine.kubelet_pulls, {"public", "private"}, id="containerd 1"),
        pytest.param(containerd_2, Machine.kubelet_pulls, {"public", "private"}, id="containerd 2"),
        pytest.param(containerd_2, Machine.nerdctl_pulls, {"public"}, id="nerdctl"),
    ],
    indirect=["programs"],
)
def test_same_pulls_work(
    company: Company,
    tmp_path: Path,
    programs: Programs,
    client: Callable[[Machine, str, str | None], bool],
    mirrored: set[str],
    layout: str,
) -> None:
    """`mirrored` has the repositories that this client gets through peerd."""
    allowed = {"public": None, "private": PASSWORD}

    def check_pulls() -> None:
        for repository, password in allowed.items():
            assert client(machine, company.publish(repository), password), repository
        for password in (None, "wrong"):
            assert not client(machine, company.publish("private"), password)

    with running_machine(company, programs, layout) as machine:
        check_pulls()
        with machine.peerd(tmp_path) as node:
            check_pulls()
            assert node.settled_metric("peerd_served_bytes_total") // LAYER_BYTES == len(mirrored)
        check_pulls()


def test_other_user_logs_in_with_nerdctl(company: Company, tmp_path: Path) -> None:
    """nerdctl loads the CA of each host in the file, so the user must be able to read peerd's."""
    with running_machine(company, containerd_2(), "containerd") as machine, machine.peerd(tmp_path):
        assert key_file(machine.mirrors, "127.5.0.1").stat().st_mode & 0o077 == 0
        os.chown(machine.folder, int(NOBODY), -1)
        login = "login", REGISTRY, "--username", USER, "--password"
        assert "401" in machine.nerdctl(*login, "wrong", user=NOBODY).stderr
        accepted = machine.nerdctl(*login, PASSWORD, user=NOBODY)
        assert accepted.returncode == 0, accepted.stderr
