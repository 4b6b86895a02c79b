"""Requests to an API server: the fake one, and a real one if it is installed."""

import itertools
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from app.kubernetes.api import READ_SECONDS, ApiServer, NoAccount
from app.kubernetes.events import Pod, PodEvent, Unavailable, pod_of
from app.kubernetes.lifecycle import Occurrence, Reason
from tests.kubernetes.account import older_server_certificate
from tests.kubernetes.fake_server import NAMESPACE, TOKEN, FakeApiServer
from tests.kubernetes.kube_apiserver import KubeApiserver

Server = FakeApiServer | KubeApiserver
MONDAY = datetime(2024, 1, 1, tzinfo=UTC)
_numbers = itertools.count(1)


@pytest.fixture
def pod(server: Server) -> Pod:
    """A pod that exists on the server, and whose node exists."""
    number = next(_numbers)
    name, node = f"peerd-{number}", f"node-{number}"
    server.add_node(node, {"topology.kubernetes.io/zone": "west-1", "kubernetes.io/os": "linux"})
    return Pod(name, NAMESPACE, server.add_pod(name), node)


@pytest.fixture
def open_api(server: Server, tmp_path: Path) -> Callable[..., ApiServer]:
    def open_server(pod: Pod, token: str = TOKEN) -> ApiServer:
        account = server.account(tmp_path / "account", token)
        return ApiServer(account.environ, pod, account=account.folder)

    return open_server


@pytest.fixture
def api(open_api: Callable[..., ApiServer], pod: Pod) -> ApiServer:
    return open_api(pod)


def connected(pod: Pod, count: int = 1) -> PodEvent:
    occurrence = Occurrence(Reason.CONNECTED, "Normal", f"number {count}")
    return PodEvent(f"{hash(pod) & 0xFFFF:x}", occurrence, count, MONDAY, MONDAY + timedelta(seconds=count))


def test_create_event(server: Server, api: ApiServer, pod: Pod) -> None:
    sent = connected(pod)
    api.write_event(sent)
    (event,) = server.events_of(pod.name)
    assert event["metadata"]["name"] == f"{pod.name}.{sent.suffix}"
    about = {"kind": "Pod", "name": pod.name, "namespace": NAMESPACE, "uid": pod.uid, "apiVersion": "v1"}
    assert event["involvedObject"] == about
    assert (event["reason"], event["type"], event["count"]) == ("P2PConnected", "Normal", 1)
    assert event["message"] == f"P2P proxy is connected to cluster on instance {pod.name}: number 1"
    assert (event["firstTimestamp"], event["lastTimestamp"]) == ("2024-01-01T00:00:00Z", "2024-01-01T00:00:01Z")
    assert event["source"] == {"component": "peerd", "host": pod.node}


def test_recurring_event_is_patched(server: Server, api: ApiServer, pod: Pod) -> None:
    api.write_event(connected(pod))
    (event,) = server.events_of(pod.name)
    server.change_event(event["metadata"]["name"])
    api.write_event(connected(pod, 2))
    (event,) = server.events_of(pod.name)
    assert (event["count"], event["lastTimestamp"]) == (2, "2024-01-01T00:00:02Z")
    assert event["message"].endswith("number 2")
    assert event["firstTimestamp"] == "2024-01-01T00:00:00Z"
    assert event["metadata"]["labels"] == {"seen": "yes"}, "the changes of other programs stay"


@pytest.mark.parametrize("count", [1, 2])
def test_repeated_write_changes_nothing(server: Server, api: ApiServer, pod: Pod, count: int) -> None:
    for _ in range(2):
        api.write_event(connected(pod, count))
    assert [event["count"] for event in server.events_of(pod.name)] == [count]


def test_expired_event_is_created_again_with_its_count(server: Server, api: ApiServer, pod: Pod) -> None:
    api.write_event(connected(pod))
    (event,) = server.events_of(pod.name)
    server.delete_event(event["metadata"]["name"])
    api.write_event(connected(pod, 2))
    assert [event["count"] for event in server.events_of(pod.name)] == [2]


def test_missing_uid_is_requested(server: Server, open_api: Callable[..., ApiServer], pod: Pod) -> None:
    open_api(replace(pod, uid=None)).write_event(connected(pod))
    (event,) = server.events_of(pod.name)
    assert event["involvedObject"]["uid"] == pod.uid


def test_event_without_uid(server: Server, open_api: Callable[..., ApiServer], pod: Pod) -> None:
    other = replace(pod, name=f"{pod.name}-x", uid=None)
    open_api(other).write_event(connected(other))
    (event,) = server.events_of(other.name)
    assert "uid" not in event["involvedObject"]


@pytest.mark.parametrize("reason", list(Reason))
def test_long_messages_are_truncated(server: Server, api: ApiServer, pod: Pod, reason: Reason) -> None:
    sent = PodEvent(f"{reason.lower()}", Occurrence(reason, "Warning", "é" * 5000), 1, MONDAY, MONDAY)
    api.write_event(sent)
    (event,) = server.events_of(pod.name)
    assert (event["reason"], len(event["message"]), event["message"][-1]) == (reason, 1024, "…")


def test_longest_pod_name(server: Server, open_api: Callable[..., ApiServer], pod: Pod) -> None:
    long = replace(pod, name=f"{'a' * 235}.{'b' * 17}", uid="u")
    open_api(long).write_event(replace(connected(long), suffix="0123456789abcdef"))
    (event,) = server.events_of(long.name)
    assert event["metadata"]["name"] == f"{'a' * 235}.0123456789abcdef"


def test_zone_from_node_label(server: Server, open_api: Callable[..., ApiServer], api: ApiServer, pod: Pod) -> None:
    assert api.zone_of_node() == "west-1"
    server.add_node(f"{pod.node}-bare", {})
    assert open_api(replace(pod, node=f"{pod.node}-bare")).zone_of_node() is None
    with pytest.raises(PermissionError, match="404"):
        open_api(replace(pod, node=f"{pod.node}-unknown")).zone_of_node()


def test_other_namespace_is_refused(open_api: Callable[..., ApiServer], pod: Pod) -> None:
    with pytest.raises(PermissionError):
        open_api(replace(pod, namespace="nowhere")).write_event(connected(pod))


def test_invalid_token_is_retried(open_api: Callable[..., ApiServer], pod: Pod) -> None:
    with pytest.raises(Unavailable, match="401 Unauthorized"):
        open_api(pod, token="wrong").write_event(connected(pod))


@pytest.mark.system
class TestFaults:
    """Faults, which only the fake server can simulate."""

    @pytest.fixture
    def server(self, fake_server: FakeApiServer) -> FakeApiServer:
        return fake_server

    def test_forbidden(self, server: FakeApiServer, api: ApiServer, pod: Pod) -> None:
        server.faults.forbidden = {("create", "events"), ("get", "nodes")}
        with pytest.raises(PermissionError, match="403 events is forbidden"):
            api.write_event(connected(pod))
        with pytest.raises(PermissionError, match="403 nodes is forbidden"):
            api.zone_of_node()

    @pytest.mark.parametrize("status", [408, 429, 500, 502, 503, 504])
    def test_overloaded_server(self, server: FakeApiServer, api: ApiServer, pod: Pod, status: int) -> None:
        server.faults.status, server.faults.retry_after = status, 7
        with pytest.raises(Unavailable, match=f"{status} the test wants it") as failure:
            api.write_event(connected(pod))
        assert failure.value.retry_after_seconds == 7.0
        assert len(server.asked) == 1, "the client does not retry by itself"

    @pytest.mark.parametrize("status", [400, 413, 422])
    def test_invalid_event(self, server: FakeApiServer, api: ApiServer, pod: Pod, status: int) -> None:
        server.faults.status = status
        with pytest.raises(ValueError, match=str(status)):
            api.write_event(connected(pod))

    def test_success_without_an_object_is_retried(
        self, server: FakeApiServer, api: ApiServer, pod: Pod, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(server, "answer", lambda *_: (200, {"welcome": "to the proxy"}))
        with pytest.raises(Unavailable, match="not a Kubernetes object"):
            api.write_event(connected(pod))

    def test_redirect_is_not_followed(self, server: FakeApiServer, api: ApiServer, pod: Pod) -> None:
        server.faults.status = 307
        with pytest.raises(PermissionError):
            api.write_event(connected(pod))
        assert len(server.asked) == 1

    def test_restart_of_server(self, server: FakeApiServer, api: ApiServer, pod: Pod) -> None:
        server.stop()
        with pytest.raises(Unavailable):
            api.write_event(connected(pod))
        with pytest.raises(Unavailable):
            api.zone_of_node()
        server.start()
        api.write_event(connected(pod))

    def test_lost_response(self, server: FakeApiServer, api: ApiServer, pod: Pod) -> None:
        server.faults.drops_responses = True
        with pytest.raises(Unavailable):
            api.write_event(connected(pod))
        server.faults.drops_responses = False
        api.write_event(connected(pod))
        assert server.writes == ["create"]

    def test_lost_response_is_not_retried_immediately(self, server: FakeApiServer, api: ApiServer) -> None:
        server.faults.drops_responses = True
        with pytest.raises(Unavailable):
            api.zone_of_node()
        assert len(server.asked) == 1

    def test_slow_server(self, server: FakeApiServer, api: ApiServer, pod: Pod) -> None:
        server.faults.delay_seconds = READ_SECONDS + 1
        with pytest.raises(Unavailable):
            api.write_event(connected(pod))

    def test_ca_of_an_older_cluster(self, pod: Pod, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """Its certificates have no key identifiers, which urllib3 requires."""
        monkeypatch.setattr("tests.kubernetes.fake_server.server_certificate", older_server_certificate)
        (folder := tmp_path / "older").mkdir()
        with FakeApiServer(folder).running() as server:
            server.add_node(pod.node, {"topology.kubernetes.io/zone": "a"})
            account = server.account(folder / "account")
            assert ApiServer(account.environ, pod, account=account.folder).zone_of_node() == "a"

    def test_certificate_of_another_ca(self, server: FakeApiServer, pod: Pod, tmp_path: Path) -> None:
        (tmp_path / "other").mkdir()
        account = server.account(tmp_path / "account")
        (account.folder / "ca.crt").write_bytes(FakeApiServer(tmp_path / "other").ca)
        with pytest.raises(Unavailable):
            ApiServer(account.environ, pod, account=account.folder).write_event(connected(pod))
        assert server.asked == []

    def test_rotated_token(
        self, server: FakeApiServer, pod: Pod, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        account = server.account(tmp_path / "account")
        api = ApiServer(account.environ, pod, account=account.folder)
        server.tokens = {"a-new-token"}
        (account.folder / "token").write_text("a-new-token")
        with pytest.raises(Unavailable):
            api.write_event(connected(pod))
        later = datetime.now() + timedelta(seconds=61)  # noqa: DTZ005 -- the client also uses local time

        class Later(datetime):
            @classmethod
            def now(cls, tz=None) -> datetime:
                return later

        monkeypatch.setattr("kubernetes.config.incluster_config.datetime.datetime", Later)
        api.write_event(connected(pod))

    def test_proxy_is_not_used(
        self, server: FakeApiServer, open_api: Callable[..., ApiServer], pod: Pod, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("https_proxy", "http://127.0.0.1:9")
        open_api(pod).write_event(connected(pod))


@pytest.mark.system
@pytest.mark.parametrize("missing", ["token", "ca.crt"])
def test_missing_service_account_files(fake_server: FakeApiServer, tmp_path: Path, missing: str) -> None:
    account = fake_server.account(tmp_path / "account")
    (account.folder / missing).unlink()
    with pytest.raises(NoAccount):
        ApiServer(account.environ, Pod("p", NAMESPACE, "u", "n"), account=account.folder)


def test_pod_from_environment(tmp_path: Path) -> None:
    (tmp_path / "namespace").write_text("from-the-account\n")
    found = pod_of({}, node_name="node", host_name="host", account=tmp_path)
    assert found == Pod("host", "from-the-account", None, "node")
    written = {"POD_NAME": "p", "POD_NAMESPACE": "ns", "POD_UID": "u", "NODE_NAME": "n"}
    assert pod_of(written, node_name="node", host_name="host", account=tmp_path) == Pod("p", "ns", "u", "n")
