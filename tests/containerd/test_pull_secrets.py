"""Pods pull a private image on one node, and in an outage on another. docker-registry wants tokens."""

import base64
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import quote_plus

import grpc
import pytest

from app.containerd.mirrors.hosts_toml import Mirror, install
from tests.containerd.daemon import Containerd
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import Programs, with_each_release
from tests.support.nodes import INSECURE, PATIENT, Node, end_node, joining, start_node, wait_until_agreed
from tests.support.oci import build_image
from tests.support.origin import Origin
from tests.support.registry import running_registry
from tests.support.slow_line import slow_line
from tests.support.token_server import TokenServer

pytestmark = [pytest.mark.system, with_each_release]

REGISTRY, REPOSITORY = "registry.test", "team/app"
SECRETS = {
    "password": "team:pä55 & w:rd+=%41",
    "identity token": ":made-up-identity-token",
    "second of two": "second:made-up-second",
    "revoked": "former:made-up-revoked",
    "never used": "colleague:made-up-unused",
    "for another repository": "other:made-up-other",
    "wrong": "team:made-up-wrong",
}


@dataclass
class Cluster:
    """Two nodes, which one containerd uses in turn. `traffic` is all that they have sent each other."""

    folder: Path
    containerd: Containerd
    registry_url: str
    nodes: list[Node] = field(default_factory=list)
    traffic: bytearray = field(default_factory=bytearray)
    errors: list[str] = field(default_factory=list)
    logins_without_peerd: Counter[str] = field(default_factory=Counter)
    logins_with_peerd: Counter[str] = field(default_factory=Counter)

    def add_node(self, stack: ExitStack) -> Node:
        """Its peer reaches it through a relay, without TLS."""
        number = len(self.nodes) + 1
        relay = f"127.0.1.{number}"
        options = [*INSECURE, "--advertise-host", relay, "--log-level", "debug", "--mirror-timeout", "25s"]
        options += ["--registry", f"{REGISTRY}={self.registry_url}", *PATIENT]
        options += joining(self.nodes[0], "static") if self.nodes else ["--membership", "static"]
        node = start_node(self.folder, f"node-{number}", f"127.0.0.{number}", options)
        for port in (node.peer_port, node.gossip_port):
            stack.enter_context(slow_line(relay, (node.host, port), 0, port=port, on_bytes=self.traffic.extend))
        stack.callback(end_node, node)
        node.program.wait_until_ready()
        self.nodes.append(node)
        return node

    def starts(self, node: Node | None, *secrets: str) -> bool:
        """Whether a pod gets the image. The kubelet tries one of its secrets after the other."""
        text = f'server = "{self.registry_url}"\n[host]\n'
        file = self.folder / "hosts" / REGISTRY / "hosts.toml"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(install(text, Mirror(f"http://{node.netloc}", None, registry=REGISTRY)) if node else text)
        self.containerd.remove_images()
        return any(map(self._pulls, [SECRETS[name].split(":", 1) for name in secrets] or [[]]))

    def _pulls(self, login: list[str]) -> bool:
        try:
            pull_image(self.containerd.socket, f"{REGISTRY}/{REPOSITORY}:1", *login)
        except grpc.RpcError as error:
            self.errors.append(str(error))
            return False
        return True


@pytest.fixture(scope="module")
def outage(new_folder: Callable[[], Path], programs: Programs) -> Iterator[Cluster]:
    folder = new_folder()
    rights = {secret: [REPOSITORY] for name, secret in SECRETS.items() if name != "wrong"}
    rights[SECRETS["for another repository"]] = ["other/app"]
    build_image(seed="pull secrets", layers=3, layer_size=1000).publish(folder / "data", REPOSITORY, "1")
    with ExitStack() as stack, ExitStack() as upstream:
        containerd = stack.enter_context(closing(Containerd(hosts_dir=folder / "hosts", programs=programs)))
        containerd.start()
        tokens = TokenServer(upstream.enter_context(Origin.running()), folder, rights)
        cluster = Cluster(folder, containerd, upstream.enter_context(running_registry(folder, auth=tokens.config)).url)
        first = cluster.add_node(stack)
        cluster.add_node(stack)
        for node in cluster.nodes:
            node.program.wait_until(partial(node.sees_alive, 2), "seeing its peer")
        for node, logins in ((None, cluster.logins_without_peerd), (first, cluster.logins_with_peerd)):
            assert cluster.starts(node, "wrong", "password"), cluster.errors
            logins.update(tokens.logins)
            tokens.logins.clear()
        for secrets in (["identity token"], ["for another repository", "second of two"], ["revoked"]):
            assert cluster.starts(first, *secrets), cluster.errors
        del tokens.rights[SECRETS["revoked"]]
        assert not cluster.starts(first, "revoked")
        wait_until_agreed(cluster.nodes)
        upstream.close()
        yield cluster


@pytest.mark.parametrize("secrets", [["password"], ["identity token"], ["wrong", "second of two"]], ids=", ".join)
def test_accepted_secret_works_on_another_node(outage: Cluster, secrets: list[str]) -> None:
    assert outage.starts(outage.nodes[1], *secrets), outage.errors[-1]


@pytest.mark.parametrize("secrets", [[], ["never used"], ["for another repository"]], ids=str)
def test_other_pods_fail_with_the_cause(outage: Cluster, secrets: list[str]) -> None:
    assert not outage.starts(outage.nodes[1], *secrets)
    assert outage.registry_url.removeprefix("http://") in outage.errors[-1]


def test_revoked_secret_works_on_no_node(outage: Cluster) -> None:
    assert [outage.starts(node, "revoked") for node in outage.nodes] == [False, False]


def test_right_password_costs_no_further_login_and_a_wrong_password_one(outage: Cluster) -> None:
    for secret, further in ((SECRETS["password"], 0), (SECRETS["wrong"], 1)):
        assert 0 < outage.logins_with_peerd[secret] <= outage.logins_without_peerd[secret] + further


def test_no_secret_is_in_logs_errors_metrics_files_or_requests_between_nodes(outage: Cluster) -> None:
    assert outage.starts(outage.nodes[1], "password")
    places = {"traffic": bytes(outage.traffic), "errors": str([outage.errors, outage.containerd.log()]).encode()}
    assert b'"member"' in places["traffic"], "the relay sees what nodes tell each other about access"
    for node in outage.nodes:
        for path in ("/metrics/prometheus", "/api/v1/status", "/api/v1/findings", "/api/v1/pulls", "/api/v1/items"):
            reply = node.ask(path)
            assert reply.status == 200
            places[node.name + path] = reply.body
        with node.program.stopped():
            files = [node.program.log, *(outage.folder / node.name).rglob("*")]
            places |= {str(file): file.name.encode() + file.read_bytes() for file in files if file.is_file()}
    for secret in SECRETS.values():
        password = secret.partition(":")[2]
        spellings = password.encode(), quote_plus(password).encode(), base64.b64encode(secret.encode()).rstrip(b"=")
        assert [name for name, data in places.items() if any(one in data for one in spellings)] == []
