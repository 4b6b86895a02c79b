"""After traffic, a real node exposes exactly the promised metrics and labels, which dashboards and scripts rely on."""

import ast
from collections.abc import Callable, Iterator
from typing import get_args

import pytest
from prometheus_client.core import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics
from prometheus_client.parser import text_string_to_metric_families as text_format

from app.access.background.readiness import ClientGroup
from app.observability.metrics import FILTER_REFUSALS, FINDING_KINDS, MIRROR_FAULTS, PULL_SOURCES, UPSTREAM_REFUSALS
from app.peer_rpc.documents import GoalReason, GoalState
from tests.conftest import Cluster
from tests.observability.prometheus import ROOT, promtool
from tests.support import made
from tests.support.blob_store import BlobStore
from tests.support.nodes import AtLeast, Node, share_a_file, wait_until_agreed
from tests.support.registry import AUTHORIZATION, Registry
from tests.support.trap import FORBIDDEN_HOST, trap

SIZE = 3_000_000
SOURCES = {"cache", "containerd", "peer", "upstream"}
BOTH_WAYS = {"sent", "received"}

# Name, type, and the possible values of each label; None: any alphanumeric value.
PROMISED: dict[str, tuple[str, dict[str, set[str] | None]]] = {
    "peerd_request_duration_seconds": (
        "histogram",
        {"method": {"GET", "HEAD"}, "handler": {"oci", "files", "operations"}, "code": None},
    ),
    "peerd_peer_discovery_duration_seconds": ("histogram", {"self": {"node-1", "node-2"}}),
    "peerd_peer_response_speed_mib_per_second": ("histogram", {"self": {"node-1", "node-2"}, "op": {"pread"}}),
    "peerd_upstream_response_speed_mib_per_second": ("histogram", {"self": {"node-1", "node-2"}, "op": {"pread"}}),
    "peerd_pull_duration_seconds": ("histogram", {"source": set(PULL_SOURCES)}),
    "peerd_served_bytes": ("counter", {"source": SOURCES}),
    "peerd_received_bytes": ("counter", {"source": {"peer", "upstream"}}),
    "peerd_delivered_bytes": ("counter", {}),
    "peerd_upstream_bytes": ("counter", {}),
    "peerd_bypassed_bytes": ("counter", {}),
    "peerd_registry_bypassed_bytes": ("counter", {"registry": {"other"}}),
    "peerd_findings": ("gauge", {"kind": set(FINDING_KINDS), "verdict": {"warning", "failed"}}),
    "peerd_uploaded_bytes": ("counter", {}),
    "peerd_limit_wait_seconds": ("counter", {"limit": {"download", "cluster_upstream"}}),
    "peerd_cache_bytes": ("gauge", {}),
    "peerd_cache_quota_bytes": ("gauge", {}),
    "peerd_cache_limit_bytes": ("gauge", {}),
    "peerd_cache_disk_full": ("gauge", {}),
    "peerd_cache_evicted_bytes": ("counter", {}),
    "peerd_corrupt_chunks": ("counter", {"source": SOURCES}),
    "peerd_chunks_not_kept": ("counter", {}),
    "peerd_members": ("gauge", {"state": {"alive", "failed", "left"}}),
    "peerd_index_keys": ("gauge", {}),
    "peerd_filter_false_positives": ("counter", {}),
    "peerd_gossip_bytes": ("counter", {"direction": BOTH_WAYS}),
    "peerd_gossip_deltas": ("counter", {"direction": BOTH_WAYS}),
    "peerd_filters_refused": ("counter", {"reason": set(FILTER_REFUSALS)}),
    "peerd_cross_zone_bytes": ("counter", {"direction": BOTH_WAYS}),
    "peerd_hedged_requests": ("counter", {}),
    "peerd_upstream_refused": ("counter", {"reason": set(UPSTREAM_REFUSALS)}),
    "peerd_consents": (
        "counter",
        {"answer": {"given", "refused", "unknown"}, "source": {"memory", "peer", "upstream"}},
    ),
    "peerd_stale_responses": ("counter", {"kind": {"file", "model", "tag"}}),
    "peerd_certificate_expiry_timestamp_seconds": ("gauge", {}),
    "peerd_certificate_lifetime_seconds": ("gauge", {}),
    "peerd_goals": ("gauge", {"reason": set(get_args(GoalReason)), "state": set(get_args(GoalState))}),
    "peerd_kept_ready": ("gauge", {"audience": set(ClientGroup)}),
    "peerd_prepared_unused_bytes": ("gauge", {}),
    "peerd_kept_bytes": ("gauge", {}),
    "peerd_kept_missing_copies": ("gauge", {}),
    "peerd_kept_only_in_cluster": ("gauge", {}),
    "peerd_kept_excess_bytes": ("gauge", {}),
    "peerd_keep_faults": ("gauge", {}),
    "peerd_tasks": ("gauge", {}),
    "peerd_node_door_exposed": ("gauge", {}),
    "peerd_mirror_faults": ("gauge", {"reason": set(MIRROR_FAULTS)}),
    "peerd_unmirrored_bytes": ("gauge", {"registry": set()}),
}


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, htpasswd_registry: Registry, blob_store: BlobStore) -> list[Node]:
    """Two nodes that have downloaded a layer and a file in turn, with a credential and a signature.

    Each has also downloaded a file of its own.
    """
    nodes = cluster(2, "--registry", f"reg.test={htpasswd_registry.url}", "--consent", "upstream")
    data = made.content("layer", SIZE)
    layer = f"/v2/team/app/blobs/{htpasswd_registry.push_blob('team/app', data)}?ns=reg.test"
    made.write(blob_store.files / "file", "file", SIZE)
    for node in nodes:
        wait_until_agreed(nodes)
        assert node.ask(layer).status == 404, "no credential"
        assert node.ask(layer, headers={"Authorization": AUTHORIZATION}).body == data
        made.write(blob_store.files / node.name, node.name, SIZE)
        for file in ("file", node.name):
            assert node.ask(f"/blobs/{blob_store.url}/{file}?sig=secret-signature").correct
        with trap() as port:
            assert node.ask(f"/blobs/http://{FORBIDDEN_HOST}:{port}/file").status == 403
    share_a_file(*nodes, blob_store)
    # A client can have the last byte before the node has measured the source's response.
    for source in ("peer", "upstream"):
        nodes[1].wait_for_metric(f"peerd_{source}_response_speed_mib_per_second_count", AtLeast(1))
    return nodes


@pytest.fixture(scope="module", params=[text_format, open_metrics], ids=["text", "OpenMetrics"])
def families(nodes: list[Node], request: pytest.FixtureRequest) -> dict[str, Metric]:
    """The metrics of the second node, by name, without the `_created` series of the Prometheus client."""
    accept = "application/openmetrics-text" if request.param is open_metrics else "*/*"
    text = nodes[1].ask("/metrics/prometheus", headers={"Accept": accept}).body.decode()
    found: Iterator[Metric] = request.param(text)
    return {
        family.name: family
        for family in found
        if family.name.startswith("peerd_") and not family.name.endswith("_created")
    }


@pytest.mark.smoke
def test_names_and_types(families: dict[str, Metric]) -> None:
    assert {name: family.type for name, family in families.items()} == {
        name: kind for name, (kind, _) in PROMISED.items()
    }


@pytest.mark.system
def test_metrics_have_samples_and_a_description(families: dict[str, Metric]) -> None:
    for family in families.values():
        assert family.samples or family.name == "peerd_unmirrored_bytes", family.name
        assert family.documentation.endswith("."), family.name


@pytest.mark.system
def test_labels(families: dict[str, Metric]) -> None:
    for name, (_, labels) in PROMISED.items():
        for sample in families[name].samples:
            values = {key: value for key, value in sample.labels.items() if key != "le"}
            assert values.keys() == labels.keys(), name
            for key, value in values.items():
                allowed = labels[key]
                assert value.isalnum() if allowed is None else value in allowed, (name, key, value)


@pytest.mark.system
def test_series_with_known_labels_exist_from_the_start(families: dict[str, Metric]) -> None:
    """Prometheus does not see an increase if a series starts at 1."""
    known = {
        name: labels
        for name, (kind, labels) in PROMISED.items()
        if kind != "histogram" and len(labels) == 1  # Not every pair of labels of peerd_consents exists.
    }
    for name, labels in known.items():
        ((key, values),) = labels.items()
        assert {sample.labels[key] for sample in families[name].samples} == values, name


@pytest.mark.system
def test_labels_contain_no_private_data(nodes: list[Node]) -> None:
    for node in nodes:
        text = node.ask("/metrics/prometheus").body.decode()
        assert "node-" in text
        for secret in (
            "://",
            "sha256",
            "secret-signature",
            "team/app",
            FORBIDDEN_HOST,
            "127.0.0.1",
            AUTHORIZATION.split()[1],
        ):
            assert secret not in text


@pytest.mark.system
@pytest.mark.parametrize(
    ("accept", "media_type"),
    [
        pytest.param("*/*", "text/plain; version=0.0.4", id="any"),
        pytest.param("text/plain;version=0.0.4;q=1,*/*;q=0.1", "text/plain; version=0.0.4", id="only the old text format"),
        pytest.param(
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2",
            "application/openmetrics-text; version=1.0.0",
            id="Prometheus",
        ),
    ],
)  # fmt: skip
def test_version_of_the_format_is_one_that_the_client_accepts(nodes: list[Node], accept: str, media_type: str) -> None:
    reply = nodes[0].ask("/metrics/prometheus", headers={"Accept": accept})
    assert reply.headers["content-type"].startswith(media_type)


@pytest.mark.system
def test_promtool_accepts_the_metrics(nodes: list[Node]) -> None:
    assert promtool("check", "metrics", given=nodes[1].ask("/metrics/prometheus").body) == ""


def literals(package: str, function: str, select: Callable[[ast.Call], ast.expr | None]) -> set[str]:
    """The string constants that `select` selects in a package's calls of a function."""
    texts = (path.read_text() for path in ROOT.glob(f"{package}/**/*.py"))
    calls = [
        node
        for text in texts
        if function in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and function_name(node) == function
    ]
    return {str(word.value) for call in calls if isinstance(word := select(call), ast.Constant)}


def function_name(call: ast.Call) -> str:
    return call.func.id if isinstance(call.func, ast.Name) else ""


def test_refusal_reasons_match_the_code() -> None:
    upstream = literals(
        "app",
        "UpstreamForbidden",
        lambda call: next((word.value for word in call.keywords if word.arg == "reason"), None),
    )
    assert sorted(upstream) == sorted(UPSTREAM_REFUSALS)
    gossip = literals("peerd_gossip", "MessageRefused", lambda call: call.args[0])
    # Reasons for whole filters (peerd_gossip/filters/index.py) and for members (peerd_gossip/roster.py).
    assert sorted(gossip | {"claims_everything", "index_full", "member"}) == sorted(FILTER_REFUSALS)
