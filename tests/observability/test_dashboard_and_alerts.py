"""Real nodes, Prometheus and faults: each query of the dashboard has a result, and each alert fires for its fault.

No other alert may fire for the cluster with the fault. tests/observability/prometheus.py accelerates the rules;
`promtool test rules` checks the original ones (deploy/prometheus/alerts_test.yaml).
"""

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest

from app.cache.advertised import name
from app.cli.authority import Credentials, issue
from app.content.names import Name
from app.demo.registry import serving
from tests.admin.images import NAME, GatedRegistry, image, layer
from tests.containerd.fleet import HostedNode
from tests.containerd.network import network
from tests.containerd.unmirrored import unmirrored_image
from tests.docs.markdown import Page
from tests.keep.lists import QUICK, write_list
from tests.observability.dashboard import DASHBOARD, queries
from tests.observability.liar import running_liar
from tests.observability.prometheus import (
    FASTER,
    HOLDS_WITHIN_SECONDS,
    LOOK_SECONDS,
    Prometheus,
    alerts,
    running_prometheus,
)
from tests.support import made, overlaybd
from tests.support.blob_store import BlobStore
from tests.support.certificates import certify, tls_options
from tests.support.disks import memory_disk
from tests.support.forked import forked_peerd
from tests.support.nodes import (
    INSECURE,
    Node,
    end_node,
    is_ready,
    joining,
    running_alone,
    running_nodes,
    start_node,
    wait_until_agreed,
)
from tests.support.ports import free_port
from tests.support.program import Program
from tests.support.registry import Registry
from tests.support.side_by_side import side_by_side
from tests.support.trap import FORBIDDEN_HOST, trap

MIB = 1 << 20

ADDRESSES = {f"node-{number}": f"127.0.0.{number}" for number in (1, 2, 3)}

FREEZE_SECONDS = 0.45
"""Long enough for a hedged request to another node, and too short to count as a stall
(app/swarm/policy/transfer_watch.py)."""

# The alerts that each test below triggers.
DECAY_ALERTS = {
    "PeerdCertificateExpiring",
    "PeerdCertificateNearlyExpired",
    "PeerdFiltersRefused",
    "PeerdMembersFailed",
    "PeerdNodeDown",
}
SEPARATE_NODES_ALERTS = {
    "PeerdClusterSplit",
    "PeerdCorruptChunks",
    "PeerdMirrorPassedBy",
    "PeerdRegistryUnavailable",
    "PeerdRequestsFailing",
    "PeerdUpstreamRefused",
    "PeerdUpstreamShareHigh",
}
SMALL_CACHE_ALERTS = {"PeerdCacheThrashing"}
FULL_DISK_ALERTS = {"PeerdCacheDiskRefuses", "PeerdCacheStarved", "PeerdFindingFailed"}
EXPOSED_LISTENER_ALERTS = {"PeerdNodeDoorExposed"}
UNUSED_MIRROR_ALERTS = {"PeerdNotAsked"}
BYPASS_ALERTS = {"PeerdBypassesLasting", "PeerdRegistryNotMirrored"}
ABSENT_ALERTS = {"PeerdAbsent", "PeerdNodeDown"}
LIAR_ALERTS = {"PeerdFalsePositivesHigh"}
KEEPING_ALERTS = {"PeerdKeepListUnusable", "PeerdKeptOnlyInCluster", "PeerdKeptPressesOnDisk", "PeerdKeptShortfall"}
FREEZING_ALERTS = {"PeerdHedgedRequestsHigh"}
# No metric of peerd triggers these, so only alerts_test.yaml has them.
KUBE_STATE_METRICS_ALERTS = {"PeerdTaintBlocksPods"}


def test_every_alert_is_tested() -> None:
    assert alerts().keys() == set().union(*(names for key, names in globals().items() if key.endswith("_ALERTS")))


@pytest.fixture(scope="module")
def prometheus(new_folder: Callable[[], Path]) -> Iterator[Prometheus]:
    with running_prometheus(new_folder()) as prometheus:
        yield prometheus


@pytest.fixture(scope="module")
def authority(new_folder: Callable[[], Path]) -> Path:
    """A cluster's CA and three nodes' certificates."""
    folder = new_folder()
    certify(folder, ADDRESSES)
    return folder


@pytest.fixture
def healthy_cluster(tmp_path: Path, prometheus: Prometheus, registry: Registry) -> Iterator[list[Node]]:
    """Three healthy nodes, scraped as the job `peerd`."""
    trust = list(certify(tmp_path / "tls", ADDRESSES).values())
    with running_nodes(tmp_path, 3, "--registry", f"reg.test={registry.url}", trust=trust) as nodes:
        prometheus.scrape("peerd", nodes)
        yield nodes


@pytest.mark.system
def test_healthy_cluster_has_dashboard_data_and_no_alerts(
    prometheus: Prometheus, healthy_cluster: list[Node], registry: Registry
) -> None:
    pulled = 0

    def pull() -> None:
        """Pull another layer on each node, so that rates are not zero."""
        nonlocal pulled
        data = made.content(f"layer {pulled}", 5 * MIB)
        pulled += 1
        target = f"/v2/team/app/blobs/{registry.push_blob('team/app', data)}?ns=reg.test"
        for node in healthy_cluster:
            assert node.ask(target).body == data

    without_result = dict.fromkeys(queries(DASHBOARD))
    assert without_result

    def all_have_results() -> bool:
        pull()
        for query in list(without_result):
            if prometheus.query(query.replace("$__rate_interval", "10s").replace("$__range", "1m")):
                del without_result[query]
        return not without_result

    prometheus.wait_until(all_have_results, f"answering {list(without_result)}")

    recorded = {rule["name"] for rule in prometheus.rules() if rule["type"] == "recording"}
    mine = 'job="peerd"'

    def is_healthy() -> bool:
        pull()  # All earlier pulls may have been before the first scrape.
        assert prometheus.alerts("peerd") == set()
        shares = prometheus.query(f"job:peerd_upstream_share:ratio_rate1h{{{mine}}} < 0.5")
        missing = [name for name in recorded if not prometheus.query(f"{name}{{{mine}}}")]
        return bool(shares) and not missing and not prometheus.alerts("peerd", states=("pending",))

    prometheus.wait_until(
        is_healthy, "recording all rules, without pending alerts, and with one upstream copy for three nodes"
    )
    assert [(rule["name"], rule["lastError"]) for rule in prometheus.rules() if rule["health"] != "ok"] == []


@side_by_side
@pytest.mark.system
def test_alerts_for_certificates_and_a_dead_node(
    prometheus: Prometheus, authority: Path, new_folder: Callable[[], Path]
) -> None:
    """Certificates expire, a node joins with another node's certificate, and a node is killed."""
    with running_nodes(new_folder(), 3, trust=[tls_options(authority, name) for name in ADDRESSES]) as nodes:
        prometheus.scrape("peerd-decaying", nodes)
        ca = Credentials.read(authority / "ca.crt", authority / "ca.key")
        for node, days_left in ((nodes[0], 10), (nodes[1], 2)):
            issued_at = datetime.now(UTC) - timedelta(days=365 - days_left)
            old = issue(ca, node.name, [ip_address(node.host)], days=365, now=issued_at)
            old.write(authority / f"{node.name}.crt", authority / f"{node.name}.key")
        options = [*tls_options(authority, "node-2"), *joining(nodes[0], "static")]
        impostor = start_node(new_folder(), "node-4", "127.0.0.2", options)
        try:
            impostor.program.wait_until_ready()
            nodes[2].program.end(signal.SIGKILL)
            wait_for_alerts(prometheus, "peerd-decaying", DECAY_ALERTS)
        finally:
            end_node(impostor)


@pytest.fixture(scope="module")
def separate_nodes(new_folder: Callable[[], Path]) -> Iterator[list[Node]]:
    """Three nodes that do not know each other. Their registry is unreachable."""
    options = [*INSECURE, "--registry", f"away.test=http://127.0.0.1:{free_port()}"]
    with ExitStack() as stack:
        nodes = [stack.enter_context(running_alone(new_folder(), *options, f"--node-name=node-{n}")) for n in (1, 2, 3)]
        yield nodes


@side_by_side
@pytest.mark.system
def test_alerts_for_separate_nodes_without_upstream(
    prometheus: Prometheus, separate_nodes: list[Node], blob_store: BlobStore
) -> None:
    prometheus.scrape("peerd-strangers", separate_nodes)
    made.write(blob_store.files / "model", "model", 40 * MIB)
    target = f"/blobs/{blob_store.url}/model"
    for node in separate_nodes:
        assert node.ask(target).correct
    first = separate_nodes[0]
    with first.program.stopped():  # A running node does not verify chunks again for a while.
        flip_bits(first)
    assert first.ask(target).correct

    unknown_digest = f"sha256:{'0' * 64}"
    unreachable_file = f"/blobs/http://127.0.0.1:{free_port()}/file"

    def keep_failing() -> None:
        assert first.ask(f"/v2/team/app/blobs/{unknown_digest}?ns=away.test").status == 404
        assert first.ask(unreachable_file).status == 502
        with trap() as port:
            for _ in range(5):
                assert first.ask(f"/blobs/http://{FORBIDDEN_HOST}:{port}/secrets").status == 403

    wait_for_alerts(prometheus, "peerd-strangers", SEPARATE_NODES_ALERTS, keep_failing)
    (docs_query,) = Page.named("docs/alerts.md").blocks("promql")
    found = [one["metric"] for one in prometheus.query(docs_query) if one["metric"]["job"] == "peerd-strangers"]
    assert {one["instance"] for one in found} == {node.netloc for node in separate_nodes}


def flip_bits(node: Node) -> None:
    """Flip one bit of each file in a node's cache."""
    cache = Path(node.program.log.parent, node.name)
    files = list(cache.glob("v2/contents/*/*/data"))
    assert files
    for data in files:
        with data.open("r+b") as file:
            byte = file.read(1)[0]
            file.seek(0)
            file.write(bytes([byte ^ 1]))


@side_by_side
@pytest.mark.system
def test_alert_for_a_small_cache(prometheus: Prometheus, blob_store: BlobStore, new_folder: Callable[[], Path]) -> None:
    with running_alone(new_folder(), "--cache-size", "8MiB", "--chunk-size", "1MiB") as node:
        prometheus.scrape("peerd-small", [node])
        read = read_chunks(node, *blob_store.publish("for-small-cache", 32 * MIB))
        wait_for_alerts(prometheus, "peerd-small", SMALL_CACHE_ALERTS, lambda: [next(read) for _ in range(3)])


@side_by_side
@pytest.mark.system
def test_alerts_for_an_unmirrored_registry_and_bypasses(prometheus: Prometheus, new_folder: Callable[[], Path]) -> None:
    with unmirrored_image(new_folder()) as options, running_alone(new_folder(), *options) as node:
        prometheus.scrape("peerd-bypassed", [node])
        unreachable = f"/blobs/http://127.0.0.1:{free_port()}/v2/app/blobs/sha256:{'0' * 64}"

        def read() -> None:
            headers = {"User-Agent": overlaybd.USER_AGENT, "Range": f"bytes=0-{200 * MIB}"}
            assert node.ask(unreachable, headers=headers).status == 307

        wait_for_alerts(prometheus, "peerd-bypassed", BYPASS_ALERTS, read, pause=1.0)


@side_by_side
@pytest.mark.system
def test_alerts_for_kept_content(prometheus: Prometheus, new_folder: Callable[[], Path]) -> None:
    folder, images = new_folder(), GatedRegistry()
    images.push("app", "1", image("app", [layer("app", 2 * MIB)]))
    config = write_list(folder / "peerd.yaml", [{"image": f"{NAME}/app:1", "copies": 2}])
    with serving(images):
        options = (*config, *QUICK, "--registry", f"{NAME}=http://127.0.0.1:{images.port}")
        with running_alone(folder, *options) as node:
            node.wait_for_metric("peerd_goals", 1, state="ready")
        images.delete("app")
        with running_alone(folder, *options, "--cache-size", "1MiB") as node:
            prometheus.scrape("peerd-keeping", [node])
            node.wait_for_metric("peerd_kept_only_in_cluster", 1)
            (folder / "peerd.yaml").write_text("keep: app")
            wait_for_alerts(prometheus, "peerd-keeping", KEEPING_ALERTS)
            assert node.metric("peerd_findings", kind="keeping", verdict="failed") == 1


@side_by_side
@pytest.mark.system
def test_alert_for_a_full_disk(prometheus: Prometheus, blob_store: BlobStore, new_folder: Callable[[], Path]) -> None:
    with memory_disk(new_folder(), 2 * MIB) as disk, running_alone(new_folder(), "--cache-dir", str(disk)) as node:
        prometheus.scrape("peerd-full", [node])
        read = read_chunks(node, *blob_store.publish("for-full-disk", 32 * MIB))
        wait_for_alerts(prometheus, "peerd-full", FULL_DISK_ALERTS, lambda: next(read))


def read_chunks(node: Node, url: str, whole: bytes) -> Iterator[bytes]:
    """Read a few bytes of each chunk of a file, repeatedly."""
    while True:
        for start in range(0, len(whole), MIB):
            headers = {"Range": f"bytes={start}-{start + 9}"}
            reply = node.ask(f"/blobs/{url}", headers=headers)
            assert reply.body == whole[start : start + 10]
            yield reply.body


@side_by_side
@pytest.mark.system
def test_alert_for_wrong_filters(prometheus: Prometheus, blob_store: BlobStore, new_folder: Callable[[], Path]) -> None:
    urls = [f"{blob_store.url}/small-{number}" for number in range(int(HOLDS_WITHIN_SECONDS / LOOK_SECONDS) + 1)]
    for url in urls:
        (blob_store.files / url.rpartition("/")[2]).write_bytes(b"small")
    with (
        running_nodes(new_folder(), 1) as (node,),
        running_liar(node, (name(Name.of_url(url).identity) for url in urls)),
    ):
        prometheus.scrape("peerd-lied-to", [node])
        unread = iter(urls)

        def read() -> None:
            assert node.ask(f"/blobs/{next(unread)}").body == b"small"

        wait_for_alerts(prometheus, "peerd-lied-to", LIAR_ALERTS, read)


@side_by_side
@pytest.mark.system
def test_alert_for_freezing_nodes(
    prometheus: Prometheus, blob_store: BlobStore, new_folder: Callable[[], Path]
) -> None:
    """Two of three nodes freeze in turn, as on overloaded machines."""
    step, size = 256 << 10, 192 * MIB
    made.write(blob_store.files / "disk", "disk", size)
    target = f"/blobs/{blob_store.url}/disk"
    with running_nodes(new_folder(), 3, "--no-prefetch", "--chunk-size", "256KiB") as nodes:
        *holders, reader = nodes
        for holder in holders:
            assert holder.ask(target).correct
        wait_until_agreed(nodes)
        prometheus.scrape("peerd-faltering", nodes)
        starts = iter(range(0, size, step))

        def read() -> None:
            start = next(starts)
            assert reader.ask(target, headers={"Range": f"bytes={start}-{start + 9}"}).correct

        with freezing_in_turn(holders):
            # With fewer reads, late responses would become usual, and the reader would stop hedging.
            wait_for_alerts(prometheus, "peerd-faltering", FREEZING_ALERTS, read, pause=0.02)
        assert reader.metric("peerd_received_bytes_total", source="upstream") == 0


@contextmanager
def freezing_in_turn(nodes: Sequence[Node]) -> Iterator[None]:
    """Freeze one node after the other for a moment, within this block."""
    ended = threading.Event()

    def freeze() -> None:
        while not ended.is_set():
            for node in nodes:
                node.program.send(signal.SIGSTOP)
                ended.wait(FREEZE_SECONDS)
                node.program.send(signal.SIGCONT)

    thread = threading.Thread(target=freeze, name="faltering")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@side_by_side
@pytest.mark.system
def test_alerts_for_an_exposed_listener_and_no_node(new_folder: Callable[[], Path]) -> None:
    """In a separate network, because the listener accepts everyone, and with a Prometheus that knows no other node."""
    with network() as own_network:
        host, folder = own_network.host(1), new_folder()
        options = [
            "--http-addr",
            f"{host.address}:5000",
            "--membership",
            "static",
            "--cache-dir",
            str(folder / "cache"),
            *(
                "--hosts",
                "ghcr.io",
                "--hosts-dir",
                str(folder / "certs.d"),
                "--containerd-socket",
                str(folder / "sock"),
            ),
        ]
        command = host.command(forked_peerd(), "serve", "--node-name", "node-1", "--cache-min-free", "0", *options)
        with running_prometheus(new_folder(), host) as prometheus:
            ready = lambda: host.inside(lambda: is_ready(host.address, 5000))  # noqa: E731
            node = HostedNode(
                "node-1",
                host.address,
                5000,
                5001,
                5002,
                7946,
                Program("node-1", command, folder / "log", ready=ready),
                host,
            )
            try:
                node.program.wait_until_ready()
                prometheus.scrape("peerd", [node])
                wait_for_alerts(prometheus, "peerd", EXPOSED_LISTENER_ALERTS | UNUSED_MIRROR_ALERTS)
            finally:
                end_node(node)
            prometheus.wait_until(
                lambda: not prometheus.alerts("peerd") & (EXPOSED_LISTENER_ALERTS | UNUSED_MIRROR_ALERTS),
                "clearing the alerts",
            )
            wait_for_alerts(prometheus, "peerd", ABSENT_ALERTS)


def wait_for_alerts(
    prometheus: Prometheus,
    job: str,
    expected: set[str],
    keep_failing: Callable[[], object] = lambda: None,
    *,
    pause: float = LOOK_SECONDS,
) -> None:
    """Wait until exactly these alerts fire for a cluster. Calls `keep_failing` repeatedly to keep up the fault."""

    def fires() -> bool:
        keep_failing()
        firing = prometheus.alerts(job)
        assert firing <= expected, "an unexpected alert fires"
        return firing == expected

    prometheus.wait_until(fires, f"firing {sorted(expected)} (rules run {FASTER} times as fast)", pause=pause)
