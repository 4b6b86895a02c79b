"""What the clients of `--hub-addr` get on `/v2` and `/blobs`, from one node."""

import asyncio
import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import pytest

from app.access.rules.policy import POLICIES, Mode
from app.content.requester import Requester
from app.routes import pods
from app.settings import SettingsError, load_settings
from tests.access.authorizers import LAYER, MANIFEST, Authorizers, held_image
from tests.access.in_process import LocalNode, local_node
from tests.access.pods import Pod, pod_options
from tests.access.pulls import NOW, gets, image
from tests.access.world import ALICE, BOB, World
from tests.support import made
from tests.support.oci import document
from tests.support.origin import always, file
from tests.support.ports import free_port
from tests.support.trap import FORBIDDEN_HOST, trap
from tests.support.waiting import until, wait_until
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import write_auths

CONTAINERD = {"User-Agent": "containerd/v2.1.0"}


@contextmanager
def node_and_pod(world: World, folder: Path, *options: str) -> Iterator[tuple[LocalNode, Pod]]:
    pod = Pod("127.0.0.1", free_port())
    with local_node(folder, *world.options, *pod_options(world, pod), *options) as node:
        yield node, pod


def file_at(world: World, name: str) -> str:
    return f"/blobs/{world.origin.url}/files/{name}"


def test_pod_shares_the_bytes_of_other_clients(world: World, tmp_path: Path) -> None:
    public = {**image(world, "open/app"), file_at(world, "open"): world.files["open"]}
    with node_and_pod(world, tmp_path) as (node, pod):
        assert {target: gets(node, target) for target in public} == public
        replies = {target: pod.ask(target) for target in public}
        assert {target: one.body for target, one in replies.items()} == public
        assert {one.headers["cache-status"] for one in replies.values()} == {"peerd; hit"}
        table = made.content("table", 3_000_000)
        target = f"/blobs/{world.origin.at('/table', file(table, ETag='1'))}"
        for first in (2_999_000, 4, 1_500_000):  # As a reader of Parquet does.
            assert pod.ask(target, headers={"Range": f"bytes={first}-{first + 999}"}).body == table[first:][:1000]


@pytest.mark.parametrize("mode", ["auto", "upstream"])
def test_pod_never_has_the_nodes_credential(world: World, tmp_path: Path, mode: str) -> None:
    auth = write_auths(tmp_path, {"reg.test": {"auth": ALICE.removeprefix("Basic ")}})
    private = image(world, "alice/app")
    digest = made.digest_of(world.images["alice/app"].manifest)
    referrers = f"/v2/alice/app/referrers/{digest}"

    async def list_referrers(asked: Asked, wire: Wire) -> None:
        await wire.send(response(200, b'{"manifests": []}') if asked.authorization == ALICE else world.refusal)

    world.origin.at(referrers, list_referrers)
    with node_and_pod(world, tmp_path, "--registry-auth", str(auth), "--consent", mode) as (node, pod):
        assert pod.ask(f"{referrers}?ns=reg.test").status == 403
        for trouble in (None, "429", "500"):
            world.cause(trouble)
            if trouble:
                node.restart()  # It would repeat the pod's refusal without asking upstream.
            for target, data in private.items():
                # Straight after the node's own response, which it repeats for a second.
                assert (node.ask(target).body == data) == (mode == "auto") or trouble
                assert [pod.ask(target).status, gets(pod, target, BOB)] == [404, None]
        world.cause(None)
        world.origin.at("/v2/alice/app/manifests/v1", always(response(500)))
        node.restart()
        assert digest not in pod.ask("/v2/alice/app/manifests/v1?ns=reg.test").body.decode(), "of the old tag"


def test_outage_gives_a_pod_only_what_such_a_pod_has_got(world: World, tmp_path: Path) -> None:
    of_pods = {(target, None): data for target, data in image(world, "open/app").items()}
    of_pods[file_at(world, "team"), ALICE] = world.files["team"]
    of_others = [(file_at(world, "open"), None), (file_at(world, "team"), BOB)]
    with node_and_pod(world, tmp_path, *NOW) as (node, pod):
        assert {request: gets(pod, *request) for request in of_pods} == of_pods
        assert all(gets(node, *request) for request in of_others)
        world.cause("500")
        node.restart()
        for client in (pod, node):
            assert {request: gets(client, *request) for request in of_pods} == of_pods
        assert all(gets(node, *request) for request in of_others)
        assert not any(gets(pod, *request) for request in [*of_others, (file_at(world, "team"), None)])


@pytest.mark.parametrize("refused", ["pod", "local client"])
@pytest.mark.parametrize("what", ["password", "public file", "token in a header", "password and a default header"])
def test_denial_at_one_listener_holds_at_the_other(world: World, tmp_path: Path, refused: str, what: str) -> None:
    """The other one still remembers upstream's consent, which must not count as the newer answer."""
    target, headers = {
        "password": (list(image(world, "alice/app"))[-1], {"Authorization": ALICE}),
        "public file": (file_at(world, "open"), {}),
        "token in a header": (file_at(world, "team"), {"Private-Token": "alice"}),
        "password and a default header": (file_at(world, "team"), {"Authorization": ALICE, "Accept-Language": "en"}),
    }[what]
    with node_and_pod(world, tmp_path) as (node, pod):
        first, second = (node, pod) if refused == "pod" else (pod, node)
        assert gets(first, target, **headers)
        world.revoked.add(ALICE)
        world.origin.at("/files/open", always(world.refusal))
        assert gets(second, target, **headers) is None
        gets(first, target, **headers)
        world.cause("500")
        world.origin.at("/files/open", always(response(500)))
        node.restart()
        assert [gets(client, target, **headers) for client in (node, pod)] == [None, None]


@pytest.mark.parametrize("headers", [{}, {"Accept-Language": "en"}], ids=["plain", "default header"])
def test_deleted_file_is_not_served_in_an_outage(world: World, tmp_path: Path, headers: dict[str, str]) -> None:
    with node_and_pod(world, tmp_path, *NOW) as (node, pod):
        assert gets(pod, file_at(world, "open"), **headers)
        for status in (404, 500):
            world.origin.at("/files/open", always(response(status)))
            node.restart()
            assert gets(pod, file_at(world, "open"), **headers) is None


def test_other_hosts_get_403_that_names_the_option(world: World, tmp_path: Path) -> None:
    layer = list(image(world, "open/app"))[-1].partition("?")[0]
    with trap() as port, node_and_pod(world, tmp_path, "--upstream-allow", FORBIDDEN_HOST) as (_, pod):
        other = f"{FORBIDDEN_HOST}:{port}"
        redirect = always(response(307, Location=f"http://{other}/data"))
        world.origin.at(layer, redirect)
        login = always(response(401, WWW_Authenticate=f'Bearer realm="http://{other}/token"'))
        world.origin.at("/v2/open/app/manifests/v1", login)
        for target in (
            f"/blobs/http://{other}/data",
            f"/v2/{FORBIDDEN_HOST}_{port}/app/manifests/v1",
            f"/v2/app/tags/list?ns={other}",
            f"/blobs/{world.origin.at('/moved', redirect)}",
            f"{layer}?ns=reg.test",
            "/v2/open/app/manifests/v1?ns=reg.test",
        ):
            reply = pod.ask(target, headers={"User-Agent": "overlaybd"})
            assert reply.status == 403, target
            assert all(word in reply.body.decode() for word in (other, "--pod-hosts", "peerd.podHosts"))


def test_registry_that_is_not_mirrored_gets_403_too(world: World, tmp_path: Path) -> None:
    with node_and_pod(world, tmp_path, "--hosts", "reg.test", "--hosts-dir", str(tmp_path / "mirrors")) as (_, pod):
        assert pod.ask("/v2/app/manifests/v1?ns=dead.test").status == 403


def test_cache_does_not_lead_a_pod_to_another_host(world: World, tmp_path: Path) -> None:
    layer, data = list(image(world, "open/app").items())[-1]
    redirect = response(307, Location=world.own.at("/inner", file(data, ETag='"1"')))
    with node_and_pod(world, tmp_path) as (node, pod):
        for answer, statuses in ((redirect, [403, 403]), (response(500), [404, 502])):
            world.origin.at(layer.partition("?")[0], always(answer))
            targets = [layer, f"/blobs/{world.origin.at('/moved', always(answer))}"]
            for headers in ({}, {"Accept-Language": "en"}):
                assert [node.ask(target, headers=headers).body for target in targets] == [data, data]
                assert [pod.ask(target, headers=headers).status for target in targets] == statuses


def test_token_in_a_header_stays_with_the_pods_host(world: World, tmp_path: Path) -> None:
    store = world.own.at("/stored", file(b"asset", ETag='"1"'))

    async def release(asked: Asked, wire: Wire) -> None:
        await wire.send(response(302, Location=store) if "private-token" in asked.headers else response(404))

    target = f"/blobs/{world.origin.at('/release', release)}"
    with node_and_pod(world, tmp_path, "--pod-hosts", world.own.netloc) as (_, pod):
        assert gets(pod, target, **{"Private-Token": "alice", "Accept": "a/b"}) == b"asset"
        assert gets(pod, target, Accept="a/b") is None
    at_store = {(one.headers.get("private-token"), one.headers["accept"]) for one in world.own.asked_for("/stored")}
    assert at_store == {(None, "a/b")}


def test_listed_token_server_and_store_are_used(world: World, tmp_path: Path) -> None:
    layer, data = list(image(world, "open/app").items())[-1]
    realm = world.own.at("/token", always(response(200, b'{"token": "for-all"}')))
    store = world.own.at("/stored", file(data))

    async def registry(asked: Asked, wire: Wire) -> None:
        login = response(401, WWW_Authenticate=f'Bearer realm="{realm}"')
        await wire.send(response(307, Location=store) if asked.authorization == "Bearer for-all" else login)

    world.origin.at(layer.partition("?")[0], registry)
    with node_and_pod(world, tmp_path, "--pod-hosts", world.own.netloc) as (_, pod):
        assert gets(pod, layer) == data


def test_pod_cannot_operate_the_node_or_pose_as_containerd(world: World, tmp_path: Path) -> None:
    public = image(world, "open/app")
    key = made.digest_of(world.images["open/app"].layer)
    with node_and_pod(world, tmp_path) as (node, pod):
        assert pod.ask(next(iter(public)), method="HEAD", headers=CONTAINERD).status == 200
        assert {target: gets(pod, target, **CONTAINERD) for target in public} == public
        assert json.loads(node.ask("/api/v1/pulls").body)["pulls"] == []
        for method, target in (
            ("GET", "/api/v1/contents"),
            ("GET", "/v2/_catalog"),
            ("GET", "/v2/../api/v1/contents"),
            ("POST", "/api/v1/preheat"),
            ("DELETE", f"/api/v1/contents/{key}"),
            ("DELETE", f"/v2/open/app/blobs/{key}?ns=reg.test"),
        ):
            assert pod.ask(target, method=method).status in (404, 405), target
        assert key in node.ask("/api/v1/contents").body.decode()


def test_pod_cannot_push_kept_content_out(world: World, tmp_path: Path) -> None:
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": ["reg.test/open/app:v1"]}))
    small = ("--cache-size", "256KiB", "--chunk-size", "16KiB")
    with node_and_pod(world, tmp_path, *NOW, *small, "--keep-file", str(keep)) as (node, pod):
        goals = "/api/v1/goals"
        wait_until(lambda: any(one["ready_nodes"] for one in json.loads(node.ask(goals).body)["goals"]), "keeping")
        for name in "abc":
            data = made.content(name, 300_000)
            assert gets(pod, f"/blobs/{world.origin.at(f'/{name}', file(data, ETag=json.dumps(name)))}") == data
        world.cause("500")
        kept = image(world, "open/app")
        assert {target: gets(node, target) for target in kept} == kept


def test_download_of_a_pod_runs_beside_containerds(world: World, tmp_path: Path) -> None:
    layer, data = made.content("layer", 200_000), made.content("data", 200_000)
    events: list[str] = []

    async def after_the_file(asked: Asked, wire: Wire) -> None:
        if asked.headers.get("range") != "bytes=0-0":
            events.append("layer")
            await until(lambda: "file" in events)
        await file(layer)(asked, wire)

    path = world.origin.blob(layer, after_the_file)
    url = world.origin.at("/data", file(data, ETag='"1"'))
    with node_and_pod(world, tmp_path) as (node, pod), ThreadPoolExecutor(1) as thread:
        pull = thread.submit(gets, node, f"{path}?ns=reg.test", **CONTAINERD)
        wait_until(lambda: events, "the layer's download")
        assert gets(pod, f"/blobs/{url}") == data
        events.append("file")
        assert pull.result() == layer


def test_further_requests_of_pods_wait(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pods, "REQUESTS_MAX", 2)
    running = most = 0

    async def slowly(asked: Asked, wire: Wire) -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.05)
        running -= 1
        await file(b"data", ETag='"1"')(asked, wire)

    targets = [f"/blobs/{world.origin.at(f'/{number}', slowly)}" for number in range(5)]
    with node_and_pod(world, tmp_path) as (_, pod), ThreadPoolExecutor(5) as threads:
        assert set(threads.map(lambda target: gets(pod, target), targets)) == {b"data"}
    assert most <= 2


def test_pod_that_does_not_read_a_manifest_keeps_its_turn(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each of its connections could hold one in the node's memory."""
    monkeypatch.setattr(pods, "DOCUMENTS_MAX", 1)
    large = document(**json.loads(world.images["open/app"].manifest), annotations={"text": "x" * 4_000_000})
    world.origin.manifest("open/app", large, "large")
    target = "/v2/open/app/manifests/large?ns=reg.test"
    with node_and_pod(world, tmp_path) as (_, pod), ThreadPoolExecutor(1) as thread:
        with socket.socket() as slow:
            slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            slow.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)  # Keeps the node's socket buffer small too.
            slow.connect((pod.host, pod.port))
            slow.sendall(f"GET {target} HTTP/1.1\r\nHost: node\r\n\r\n".encode())
            assert slow.recv(12) == b"HTTP/1.1 200"
            second = thread.submit(gets, pod, "/v2/")
            assert gets(pod, file_at(world, "open")) == world.files["open"]
            assert not wait([second], timeout=0.3).done
        assert second.result() == b"{}"
        assert gets(pod, target) == large


async def test_pod_gets_no_imported_image(authorizers: Authorizers, monkeypatch: pytest.MonkeyPatch) -> None:
    keeper, other = authorizers.node(shares_imports=True), authorizers.node(shares_imports=True)
    monkeypatch.setitem(POLICIES, Mode.AUTO, POLICIES[Mode.AUTO].for_pods())
    for_pods = authorizers.node(shares_imports=True)
    keeper.hold(held_image(MANIFEST, LAYER, is_imported=True))
    authorizers.begin_outage()
    assert [await one.admits(LAYER) for one in (for_pods, other, for_pods)] == [False, True, False]


def test_nothing_is_open_by_default(world: World, tmp_path: Path) -> None:
    pod = Pod("127.0.0.1", free_port())
    with local_node(tmp_path, *world.options, "--hub-addr", pod.netloc):
        for target in (file_at(world, "open"), *image(world, "open/app")):
            reply = pod.ask(target)
            assert (reply.status, b"--pod-hosts" in reply.body) == (404, True)


@pytest.mark.parametrize("mode", Mode)
def test_value_is_refused_where_no_policy_keeps_the_rule(mode: Mode) -> None:
    given = {"pod_hosts": ["reg.test"], "hub_addr": "127.0.0.1:5006", "consent": mode.value}
    if mode is Mode.CLUSTER:
        with pytest.raises(SettingsError, match="--pod-hosts cannot be combined with --consent cluster"):
            load_settings(given, {})
        with pytest.raises(ValueError, match="upstream would refuse"):
            POLICIES[mode].for_pods()
    else:
        assert load_settings(given, {}).pod_hosts == ("reg.test",)
        assert POLICIES[mode].for_pods().requester is Requester.POD


def test_value_needs_the_listener() -> None:
    with pytest.raises(SettingsError, match="--hub-addr"):
        load_settings({"pod_hosts": ["reg.test"]}, {})
