"""`peerd serve` in pods, with an API server over TLS, from start to end."""

import re
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.containerd.unmirrored import unmirrored_image
from tests.kubernetes.fake_server import NAMESPACE, FakeApiServer
from tests.kubernetes.kube_apiserver import KubeApiserver
from tests.support.blob_store import BlobStore
from tests.support.commands import output_of
from tests.support.nodes import INSECURE, Node, end_node, share_a_file, start_node

TAINT = "example.com/peerd"
EVENTS = f"/api/v1/namespaces/{NAMESPACE}/events"
GONE = "all other nodes are gone; serving alone until one joins"
Server = FakeApiServer | KubeApiserver
Start = Callable[..., Node]


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Server:
    """The fake API server, unless a test chooses another one."""
    found: Server = request.getfixturevalue(getattr(request, "param", "fake_server"))
    return found


@pytest.fixture
def start(server: Server, tmp_path: Path) -> Iterator[Start]:
    """`start(1, "--zone", "a")` starts a node in the pod peerd-1 on the Kubernetes node worker-1."""
    with ExitStack() as stack:

        def start_in_pod(number: int, *options: str, **variables: str) -> Node:
            pod, kubernetes_node = f"peerd-{number}", f"worker-{number}"
            uid = server.add_pod(pod)
            server.add_node(kubernetes_node, {"topology.kubernetes.io/zone": f"zone-{number}"})
            server.set_taints(kubernetes_node, TAINT, "gpu")
            account = server.account(tmp_path / f"account-{number}")
            command_prefix = account.command_prefix(pod, **{"POD_UID": uid, "NODE_NAME": kubernetes_node, **variables})
            node = start_node(
                tmp_path,
                f"node-{number}",
                f"127.0.0.{number}",
                ["--membership", "static", *options],
                around=command_prefix,
            )
            stack.callback(end_node, node)
            return node

        yield start_in_pod


@pytest.fixture
def two_nodes(start: Start) -> tuple[Node, Node]:
    """Two connected nodes."""
    first = start(1, *INSECURE)
    second = start(2, *INSECURE, "--join", f"{first.host}:{first.gossip_port}", "--log-level", "debug")
    return ready(first), ready(second)


def ready(node: Node) -> Node:
    node.program.wait_until_ready()
    return node


def reasons(server: Server, pod: str) -> list[tuple[str, int]]:
    """Reason and count of each event of a pod, in the order of their last change."""
    return [(event["reason"], event["count"]) for event in server.events_of(pod)]


def wait_for_events(server: Server, node: Node, *expected: str, count: int = 1) -> None:
    """Wait until the node's pod has these events. `count` is that of the last one."""
    pod = node.name.replace("node", "peerd")
    node.program.wait_until(
        lambda: dict(reasons(server, pod)),
        f"reporting {expected}, x{count}",
        holds=lambda counts: counts.keys() >= set(expected) and counts[expected[-1]] == count,
    )


def fetch(node: Node, url: str) -> bytes:
    reply = node.ask(f"/blobs/{url}")
    assert reply.status == 200, reply
    return reply.body


@pytest.mark.system
@pytest.mark.parametrize("server", ["fake_server", "kube_apiserver"], indirect=True)
def test_events_of_two_nodes(server: Server, two_nodes: tuple[Node, Node], blob_store: BlobStore) -> None:
    first, second = two_nodes
    for node in two_nodes:
        wait_for_events(server, node, "P2PInitializing", "P2PConnected")
    share_a_file(first, second, blob_store)
    wait_for_events(server, second, "P2PActive")
    first.program.end()
    wait_for_events(server, first, "P2PDisconnected")
    wait_for_events(server, second, "P2PDisconnected")
    assert [reason for reason, _ in reasons(server, "peerd-2")] == [
        "P2PInitializing",
        "P2PConnected",
        "P2PActive",
        "P2PDisconnected",
    ]
    messages = {event["reason"]: (event["type"], event["message"]) for event in server.events_of("peerd-2")}
    assert messages == {
        "P2PInitializing": ("Normal", "P2P proxy is initializing on instance peerd-2"),
        "P2PConnected": (
            "Normal",
            "P2P proxy is connected to cluster on instance peerd-2: filters exchanged with node-1",
        ),
        "P2PActive": ("Normal", "P2P proxy is active on instance peerd-2: a client has received bytes from a peer"),
        "P2PDisconnected": (
            "Warning",
            f"P2P proxy is disconnected from cluster on instance peerd-2: {GONE}",
        ),
    }
    (shutdown,) = (event for event in server.events_of("peerd-1") if event["reason"] == "P2PDisconnected")
    assert (shutdown["type"], shutdown["message"].partition(": ")[2]) == ("Normal", "shutting down")
    second.program.end()
    assert all(count == 1 for pod in ("peerd-1", "peerd-2") for _, count in reasons(server, pod))


@pytest.mark.smoke
def test_mirror_fault_is_reported(fake_server: FakeApiServer, start: Start, tmp_path: Path) -> None:
    files = ("--containerd-socket", str(tmp_path / "sock"), "--hosts-dir", str(tmp_path / "certs.d"))
    node = start(1, "--hosts", "ghcr.io", *files)
    wait_for_events(fake_server, node, "P2PMirror")
    (event,) = (event for event in fake_server.events_of("peerd-1") if event["reason"] == "P2PMirror")
    sentence = "P2P proxy checked containerd for instance peerd-1: containerd does not use this node as a mirror: containerd: no response at "
    assert event["type"] == "Warning"
    assert event["message"].startswith(sentence)


@pytest.mark.system
def test_unmirrored_registry_is_reported(fake_server: FakeApiServer, start: Start, tmp_path: Path) -> None:
    with unmirrored_image(tmp_path) as options:
        wait_for_events(fake_server, start(1, *options), "P2PUnmirrored")
    (event,) = (event for event in fake_server.events_of("peerd-1") if event["reason"] == "P2PUnmirrored")
    assert "other.test (1 image, 1.0 GiB)" in event["message"]


@pytest.mark.system
def test_reconnection_increases_count(fake_server: FakeApiServer, two_nodes: tuple[Node, Node]) -> None:
    first, second = two_nodes
    wait_for_events(fake_server, second, "P2PConnected")
    with first.program.stopped():
        wait_for_events(fake_server, second, "P2PDisconnected")
    wait_for_events(fake_server, second, "P2PConnected", count=2)
    assert len(fake_server.events_of("peerd-2")) == 3, "there is one event for each reason"


@pytest.mark.system
@pytest.mark.parametrize("fault", ["stopped", "responses are lost"])
def test_events_during_outage_are_written_once(
    fake_server: FakeApiServer, two_nodes: tuple[Node, Node], blob_store: BlobStore, fault: str
) -> None:
    first, second = two_nodes
    wait_for_events(fake_server, second, "P2PConnected")
    if fault == "stopped":
        fake_server.stop()
    else:
        fake_server.faults.drops_responses = True
    share_a_file(first, second, blob_store)  # Downloads do not need the API server.
    second.program.wait_for_log("queued the Kubernetes event P2PActive")
    with first.program.stopped():
        second.program.wait_for_log("queued the Kubernetes event P2PDisconnected")
    second.program.wait_for_log("queued the Kubernetes event P2PConnected", count=2)
    second.program.wait_for_log("cannot write the Kubernetes event")
    if fault == "stopped":
        fake_server.start()
    fake_server.faults.drops_responses = False
    wait_for_events(fake_server, second, "P2PActive", "P2PDisconnected", "P2PConnected", count=2)
    assert sorted(reasons(fake_server, "peerd-2")) == [
        ("P2PActive", 1),
        ("P2PConnected", 2),
        ("P2PDisconnected", 1),
        ("P2PInitializing", 1),
    ]
    assert [path for method, path, status in fake_server.asked if status == 400] == []


@pytest.mark.system
class TestZone:
    def test_zone_of_node(self, two_nodes: tuple[Node, Node]) -> None:
        two_nodes[1].program.wait_until(lambda: two_nodes[1].sees_alive(2), "of two")
        zones = {name: member["zone"] for name, member in two_nodes[1].members().items()}
        assert zones == {"node-1": "zone-1", "node-2": "zone-2"}

    def test_zone_option(self, fake_server: FakeApiServer, start: Start) -> None:
        node = ready(start(1, *INSECURE, "--zone", "mine"))
        assert node.members()["node-1"]["zone"] == "mine"
        assert [path for _, path, _ in fake_server.asked if "/nodes/" in path] == []

    def test_zone_times_out(self, fake_server: FakeApiServer, start: Start) -> None:
        fake_server.faults.delay_seconds = 3600.0
        node = ready(start(1, *INSECURE))
        assert node.members()["node-1"]["zone"] in ("", None)
        node.program.wait_for_log("no zone: Kubernetes did not answer within 5 s")


@pytest.mark.system
class TestStartupTaint:
    @pytest.mark.parametrize("server", ["fake_server", "kube_apiserver"], indirect=True)
    def test_removed_when_other_nodes_are_known(self, server: Server, start: Start) -> None:
        first = ready(start(3, *INSECURE))
        new = start(4, *INSECURE, "--join", f"{first.host}:{first.gossip_port}", "--startup-taint", TAINT)
        new.program.wait_until(lambda: server.taints("worker-4") == ["gpu"], "without its taint")
        assert new.sees_alive(2)
        assert server.taints("worker-3") == [TAINT, "gpu"]

    def test_removed_when_the_start_fails(self, fake_server: FakeApiServer, start: Start) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            address = f"127.0.0.1:{taken.getsockname()[1]}"
            node = start(1, *INSECURE, "--metrics-addr", address, "--startup-taint", TAINT)
            assert node.program.end(signal.SIGCONT) == 1  # It ends by itself.
        assert fake_server.taints("worker-1") == ["gpu"]

    @pytest.mark.parametrize("option", ["--hub-allow=10.0.0.0/99", "--no-such-option", "--config=/no/such/file"])
    def test_removed_when_an_option_is_rejected(self, option: str, fake_server: FakeApiServer, start: Start) -> None:
        node = start(1, *INSECURE, option, PEERD_STARTUP_TAINT=TAINT)
        assert node.program.end(signal.SIGCONT) == 2  # It ends by itself.
        assert fake_server.taints("worker-1") == ["gpu"]

    def test_refusal_is_logged_once_and_retried(self, fake_server: FakeApiServer, start: Start) -> None:
        fake_server.faults.forbidden = {("patch", "nodes")}
        first = start(1, *INSECURE)
        new = start(2, *INSECURE, "--join", f"{first.host}:{first.gossip_port}", "--startup-taint", TAINT)
        new.program.wait_until(lambda: fake_server.asked.count(("PATCH", "/api/v1/nodes/worker-2", 403)) > 1, "refused")
        fake_server.faults.forbidden = set()
        new.program.wait_until(lambda: fake_server.taints("worker-2") == ["gpu"], "without its taint")
        assert len(new.program.wait_for_log(f"cannot remove the taint {TAINT}")) == 1


@pytest.mark.system
class TestFaults:
    def test_missing_permissions_are_logged_once(
        self, fake_server: FakeApiServer, start: Start, blob_store: BlobStore
    ) -> None:
        fake_server.faults.forbidden = {("create", "events"), ("get", "nodes"), ("get", "pods")}
        node = ready(start(1, *INSECURE, POD_UID=""))
        url, data = blob_store.publish("alone", 1 << 20)
        assert fetch(node, url) == data
        node.program.wait_until(lambda: ("POST", EVENTS, 403) in fake_server.asked, "refused")
        end_node(node)
        log = node.program.log.read_text()
        assert log.count("cannot write the Kubernetes event P2PInitializing: 403 events is forbidden") == 1
        assert log.count("no zone: peerd cannot read its Kubernetes node") == 1
        assert log.count("Kubernetes events were not written") == 1
        assert fake_server.writes == []

    def test_silent_server_does_not_delay_shutdown(self, fake_server: FakeApiServer, start: Start) -> None:
        node = ready(start(1, *INSECURE, "--zone", "mine"))
        wait_for_events(fake_server, node, "P2PInitializing")
        fake_server.faults.delay_seconds = 3600.0
        end_node(node)

    def test_pod_without_service_account(self, fake_server: FakeApiServer, start: Start, tmp_path: Path) -> None:
        node = ready(start(1, *INSECURE, KUBERNETES_SERVICE_PORT=""))
        node.program.wait_for_log("this pod has no service account")
        assert fake_server.asked == []

    def test_failed_start_is_reported(self, fake_server: FakeApiServer, start: Start) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
            node = start(1, *INSECURE, "--metrics-addr", f"127.0.0.1:{port}", "--zone", "mine")
            assert node.program.end(signal.SIGCONT) == 1  # It ends by itself.
        failed = fake_server.events_of("peerd-1")[-1]
        assert [event["reason"] for event in fake_server.events_of("peerd-1")] == ["P2PInitializing", "P2PFailed"]
        assert failed["type"] == "Warning"
        assert re.match(rf"P2P proxy failed on instance peerd-1: .*127\.0\.0\.1:{port}", failed["message"])
        assert failed["involvedObject"]["namespace"] == NAMESPACE


@pytest.mark.system
def test_imported_modules() -> None:
    script = (
        "import sys, app.main\n"
        "assert 'kubernetes' not in sys.modules\n"
        "import app.kubernetes.api\n"
        "assert 'kubernetes.client.api.core_v1_api' not in sys.modules\n"
    )
    output_of([sys.executable, "-c", script])
