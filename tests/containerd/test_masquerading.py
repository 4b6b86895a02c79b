"""A rule that masquerades all outgoing traffic makes the node's own address the source of loopback connections."""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import Fleet, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host
from tests.containerd.releases import containerd_2
from tests.support.commands import output_of
from tests.support.needs import installed
from tests.support.oci import build_image
from tests.support.registry import PASSWORD, USER

pytestmark = pytest.mark.system


def add_nat_rule(host: Host, rule: str) -> None:
    output_of(host.command(installed("iptables", "iptables"), "--table", "nat", "--append", *rule.split()))


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    """One machine with such a rule, and a registry that wants a password."""
    containerd = partial(Containerd, programs=containerd_2())
    with running_fleet(new_folder(), 1, with_password=True, containerd=containerd) as fleet:
        add_nat_rule(fleet.machines[0].host, "POSTROUTING --jump MASQUERADE")
        yield fleet


def login_status(client: Host, address: str, port: int) -> int:
    with closing(HTTPConnection(address, port, timeout=60)) as connection:
        client.inside(connection.connect)
        connection.request("GET", "/v2/token?service=registry.test", headers={"Host": "127.0.0.1:5000"})
        return connection.getresponse().status


def test_private_image_starts_in_an_outage(fleet: Fleet) -> None:
    containerd, image = fleet.machines[0].containerd, build_image(seed="masqueraded")
    pull = partial(pull_image, containerd.socket, fleet.registry.publish(image, "app"))
    pull(USER, PASSWORD)
    with fleet.registry.program.stopped():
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
