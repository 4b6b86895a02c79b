"""A rule that masquerades all outgoing traffic makes the node's own address the source of loopback connections."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import Fleet, RegistryHost, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host
from tests.containerd.releases import containerd_2
from tests.support.commands import output_of
from tests.support.needs import installed
from tests.support.oci import build_image
from tests.support.origin import Origin
from tests.support.registry import PASSWORD, USER, running_registry
from tests.support.slow_line import slow_line
from tests.support.token_server import TokenServer

pytestmark = pytest.mark.system

TOKEN_PORT = 5001


def add_nat_rule(host: Host, rule: str) -> None:
    output_of(host.command(installed("iptables", "iptables"), "--table", "nat", "--append", *rule.split()))


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    """One machine with such a rule."""
    containerd = partial(Containerd, programs=containerd_2())
    with running_fleet(new_folder(), 1, "--upstream-allow", "198.18.0.100", containerd=containerd) as fleet:
        add_nat_rule(fleet.machines[0].host, "POSTROUTING --jump MASQUERADE")
        yield fleet


def login_status(client: Host, address: str, port: int) -> int:
    with closing(HTTPConnection(address, port, timeout=60)) as connection:
        client.inside(connection.connect)
        connection.request("GET", "/v2/token?service=registry.test", headers={"Host": "127.0.0.1:5000"})
        return connection.getresponse().status


@contextmanager
def wanting_tokens(registry: RegistryHost, folder: Path) -> Iterator[None]:
    """Within this block, a registry with a token server has the address and the images of the stopped `registry`."""
    host = registry.host
    with ExitStack() as stack:
        origin = host.inside(lambda: stack.enter_context(Origin.running()))
        relay = slow_line(host.address, ("127.0.0.1", urlsplit(origin.url).port), 0, port=TOKEN_PORT)
        host.inside(lambda: stack.enter_context(relay))
        auth = TokenServer(origin, folder, {f"{USER}:{PASSWORD}": ["app"]}).config
        auth["token"]["realm"] = f"http://{host.address}:{TOKEN_PORT}/token"
        (folder / "data").symlink_to(registry.storage)
        stack.enter_context(running_registry(folder, auth=auth, host=host, port=registry.port))
        yield


def test_private_image_starts_in_an_outage(fleet: Fleet, tmp_path: Path) -> None:
    containerd, image = fleet.machines[0].containerd, build_image(seed="masqueraded")
    pull = partial(pull_image, containerd.socket, fleet.registry.publish(image, "app"))
    with fleet.registry.program.stopped():
        with wanting_tokens(fleet.registry, tmp_path):
            pull(USER, PASSWORD)
        assert pull(USER, PASSWORD) == str(image.config)
        with pytest.raises(grpc.RpcError):
            pull(USER, "wrong")


def test_only_the_node_itself_can_log_in(fleet: Fleet) -> None:
    """The other host reaches the loopback listener through a forwarded port, and `bind` accepts its address."""
    host = fleet.machines[0].host
    for setting in ("conf/all/route_localnet", "ip_nonlocal_bind"):
        host.inside(partial(Path("/proc/sys/net/ipv4", setting).write_text, "1"))
    add_nat_rule(host, "PREROUTING --protocol tcp --dport 8000 --jump DNAT --to-destination 127.0.0.1:5000")
    assert login_status(host, "127.0.0.1", 5000) == 200
    assert login_status(fleet.registry.host, host.address, 8000) == 404
