"""Invalid values of the chart, and Helm's error messages."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from app import __version__
from tests.helm.chart import CHART, SCHEMA, VALUES, Values, environment, helm, refusal, render, serve_of
from tests.support import yaml_texts


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("peerd.imag.ref=x", "Additional property imag is not allowed"),
        ("peerd.image.name=x", "Additional property name is not allowed"),
        ("peerd.image.repository=a.example/peerd:1", "peerd.image.repository: Does not match pattern"),
        ("peerd.image.digest=0123", "peerd.image.digest: Does not match pattern"),
        ("peerd.commonLabels.app=mine", "peerd.commonLabels"),
        ("peerd.startupTaint.key=new:NoSchedule", "peerd.startupTaint.key: Does not match pattern"),
        ("peerd.cache.minFree=20", "peerd.cache.minFree"),
        ("peerd.cache.minFree=100%", "peerd.cache.minFree: Does not match pattern"),
        ("image.ref=x", "Additional property image is not allowed"),
        ("peerd.image.ref=", "peerd.image.ref: Does not match pattern"),
        ("peerd.image.pullPolicy=Sometimes", '"Always", "IfNotPresent", "Never"'),
        ("peerd.platform=K3S", '"k3s", "rke2", "k0s", "kind", "talos", "bottlerocket", "generic"'),
        ("peerd.logLevel=loud", '"debug", "info", "warn", "warning", "error"'),
        ("peerd.configureMirrors=yes", "peerd.configureMirrors: Invalid type. Expected: boolean, given: string"),
        ("peerd.hosts=https://ghcr.io/path", "peerd.hosts: Does not match pattern"),
        ("peerd.hosts[0]=ftp://ghcr.io", "peerd.hosts.0: Does not match pattern"),
        ("peerd.addresses.http=30000", "peerd.addresses.http: Invalid type. Expected: string, given: integer"),
        ("peerd.addresses.metrics=:5004", "peerd.addresses.metrics: Does not match pattern"),
        ("peerd.addresses.peer=0.0.0.0:5003", "peerd.addresses.serf (0.0.0.0:5003) have the same port"),
        ("peerd.addresses.http=127.0.0.1:5005", "peerd.addresses.peer (0.0.0.0:5005) have the same port"),
        ("peerd.membership=gossip", '"serf", "dns", "static"'),
        ("peerd.cache.size=much", "peerd.cache.size: Does not match pattern"),
        ("peerd.cache.hostPath=var/lib", "peerd.cache.hostPath: Does not match pattern"),
        ("peerd.upstream.registries.a=10.0.0.7:5000", "peerd.upstream.registries.a: Does not match pattern"),
        (
            "peerd.upstream.registries.a=http://me:secret@10.0.0.7",
            "peerd.upstream.registries.a: Does not match pattern",
        ),
        ("peerd.upstream.credentialProvider=true", '"eks", "gke", "aks"'),
        ("peerd.upstream.credentialProvider.config=/etc/a.yaml", "binDir is required"),
        ("peerd.upstream.mirrorTimeout=soon", "peerd.upstream.mirrorTimeout: Does not match pattern"),
        ("peerd.containerd.socket=run/containerd.sock", "peerd.containerd.socket: Does not match pattern"),
        ("peerd.filterFalsePositiveRate=2", "peerd.filterFalsePositiveRate: Must be less than 1"),
        ("peerd.uploads.max=0", "peerd.uploads.max: Must be greater than or equal to 1"),
        ("peerd.drainSeconds=30s", "peerd.drainSeconds: Does not match pattern"),
        ("peerd.maxUnavailable=0", "peerd.maxUnavailable: Must be greater than or equal to 1"),
        ("peerd.maxUnavailable=110%", "peerd.maxUnavailable: Does not match pattern"),
        ("peerd.tls.days=0", "peerd.tls.days: Must be greater than or equal to 1"),
        ("peerd.podLabels.app=mine", "peerd.podLabels"),
        ("peerd.addresses.hub=0.0.0.0:5004", "peerd.addresses.hub (0.0.0.0:5004) have the same port"),
        ("peerd.podHosts=ghcr.io", "peerd.podHosts needs the pod listener"),
        (
            "peerd.podHosts=ghcr.io,peerd.addresses.hub=0.0.0.0:5006,peerd.upstream.consent=cluster",
            "peerd.podHosts cannot be combined with peerd.upstream.consent=cluster",
        ),
        ("peerd.tls.days=null", "peerd.tls: days is required"),
        ("nameOverride=my.peerd", "nameOverride: Does not match pattern"),
        ("peerd.namespace.k8s=my.peerd", "peerd.namespace.k8s: Does not match pattern"),
        ("peerd.extraEnv[0].value=x", "name is required"),
        ("peerd.extraEnv[0].value=1", "peerd.extraEnv.0.value: Invalid type. Expected: [string,null], given: integer"),
        ("peerd.metrics=null", "peerd: metrics is required"),
        ("peerd.metrics.podMonitor.interval=15", "peerd.metrics.podMonitor.interval: Invalid type"),
    ],
)
def test_invalid_values(value: str, message: str) -> None:
    assert message in refusal(None, "--set", value)


TRUST = "PEERD_TRUST_PEER_TAGS"


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ({"upstream": {"trustPeerTags": True}}, "--set peerd.upstream.trustPeerTags=null"),
        ({"extraArgs": ["--trust-peer-tags"]}, "remove --trust-peer-tags from peerd.extraArgs"),
        ({"extraEnv": [{"name": TRUST, "value": "1"}]}, f"remove {TRUST} from peerd.extraEnv"),
        ({"extraEnv": [{"name": TRUST, "valueFrom": {"configMapKeyRef": {"name": "a", "key": "b"}}}]}, TRUST),
    ],
)
def test_trusting_peer_tags_is_refused(values: Values, advice: str) -> None:
    assert advice in refusal({"peerd": values})


@pytest.mark.parametrize(("value", "variable"), [(False, "False"), (None, None)])
def test_not_trusting_peer_tags_is_accepted(value: bool | None, variable: str | None) -> None:
    values = {
        "upstream": {"trustPeerTags": value},
        "extraArgs": ["--no-trust-peer-tags", "--no-prefetch"],
        "extraEnv": [{"name": TRUST, "value": variable}],
    }
    assert serve_of(render({"peerd": values}))["args"] == ["serve", "--no-prefetch"]


@pytest.mark.parametrize("enabled", [True, False])
def test_chart_as_dependency(enabled: bool, tmp_path: Path) -> None:
    dependency = {"name": "peerd", "version": __version__, "condition": "peerd.enabled"}
    chart = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(chart))
    shutil.copytree(CHART, tmp_path / "charts" / "peerd")
    run = helm("template", "platform", tmp_path, values={"peerd": {"enabled": enabled, "peerd": {"hosts": "ghcr.io"}}})
    assert run.returncode == 0, run.stderr
    documents = yaml_texts.parse_all(run.stdout)
    assert bool(documents) is enabled
    if enabled:
        assert environment(documents)["PEERD_HOSTS"] == "ghcr.io"


def values_with_schema(values: Any, schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, bool]]:
    """The path of each value of the chart, and whether the schema contains it."""
    for name, value in values.items():
        known = schema.get("properties", {}).get(name)
        open_ended = known is not None and "properties" not in known
        if isinstance(value, dict) and value and not open_ended:
            yield from values_with_schema(value, known or {}, f"{path}{name}.")
        else:
            yield f"{path}{name}", known is not None


def test_schema_has_all_values() -> None:
    assert [path for path, known in values_with_schema(VALUES, SCHEMA) if not known] == []

    def schema_paths(schema: dict[str, Any], path: str = "") -> Iterator[str]:
        for name, nested in schema["properties"].items():
            if "properties" in nested:
                yield from schema_paths(nested, f"{path}{name}.")
            else:
                yield f"{path}{name}"

    written = {path for path, _ in values_with_schema(VALUES, SCHEMA)}
    left_out = {"global", "enabled", *(f"peerd.resources.{name}" for name in ("claims",))}
    assert {place for place in schema_paths(SCHEMA) if not any(path.startswith(place) for path in written)} == left_out
