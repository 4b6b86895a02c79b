"""The chart's output for different values: valid objects for Kubernetes, and valid options for peerd."""

import json
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import click
import jsonschema
import kubernetes_validate
import pytest

from app import __version__
from app.cli import main
from app.keep.keep_list.entries import parse_list
from app.settings import Settings, load_settings
from tests.helm.chart import (
    CHART,
    Document,
    containers,
    environment,
    helm,
    peerd_of,
    pod_specs,
    refusal,
    render,
    serve_of,
    volumes,
)
from tests.helm.conftest import Rendered
from tests.helm.container import environment_in
from tests.helm.values import MATRIX, NULL_VALUES
from tests.support import yaml_texts
from tests.support.commands import completed

WITH_ALL_VALUES = pytest.mark.parametrize("values", MATRIX)
CUSTOM_KINDS = {"PodMonitor", "PrometheusRule", "ServiceMonitor"}
"""Kinds that are not part of Kubernetes itself."""
KUBERNETES = (
    re.findall(r"[\d.]+\d", yaml_texts.parse((CHART / "Chart.yaml").read_text())["kubeVersion"])[0],
    kubernetes_validate.latest_version(),
)
"""The oldest version that the chart supports, and the newest one with a schema."""
OPTION_VARIABLES = {f"PEERD_{name.upper()}" for name in Settings.model_fields}


def settings_of(documents: list[Document], tmp_path: Path) -> Settings:
    """The settings of a node with the environment and files of the chart's pod."""
    variables, container = environment_in(tmp_path, documents), serve_of(documents)
    for name in ("PEERD_TLS_CA", "PEERD_TLS_CERT", "PEERD_TLS_KEY"):
        path = Path(variables[name])  # An init container or the user would create it.
        path.parent.mkdir(exist_ok=True)
        path.touch()
    context = click.Context(main)
    serve = main.get_command(context, "serve")
    assert serve is not None
    assert [*container["command"], container["args"][0]] == ["peerd", "serve"]
    given = serve.make_parser(click.Context(serve)).parse_args(container["args"][1:])[0]
    return load_settings(given, variables)


@pytest.fixture(scope="module", autouse=True)
def schemas_parsed_once() -> Iterator[None]:
    """Otherwise each validation parses all of Kubernetes' schemas."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kubernetes_validate.utils, "schema_contents", cache(kubernetes_validate.utils.schema_contents))
        yield


@cache
def validate_once(document: str, version: str) -> None:
    """Most objects are the same for all values."""
    kubernetes_validate.validate(json.loads(document), version, strict=True)


@pytest.mark.system
@WITH_ALL_VALUES
def test_objects_match_kubernetes_schemas(values: str, rendered: Rendered) -> None:
    documents = rendered(values)
    checked = [one for one in documents if one["kind"] not in CUSTOM_KINDS]
    assert checked
    for document in checked:
        # The chart creates admission policies only where Kubernetes has them.
        for version in KUBERNETES[1:] if document["kind"].startswith("ValidatingAdmissionPolicy") else KUBERNETES:
            validate_once(json.dumps(document), version)


def test_invalid_object_is_detected() -> None:
    document = peerd_of(render())
    document["spec"]["template"]["spec"]["containers"][0]["imagePulPolicy"] = "Always"
    with pytest.raises(jsonschema.ValidationError, match="imagePulPolicy"):
        kubernetes_validate.validate(document, KUBERNETES[1], strict=True)


def test_null_removes_default() -> None:
    documents = render(NULL_VALUES)
    for document in documents:
        kubernetes_validate.validate(document, KUBERNETES[1], strict=True)
    assert "PEERD_HOSTS" not in environment(documents)
    daemon_set = peerd_of(documents)["spec"]
    pod = daemon_set["template"]["spec"]
    assert daemon_set["updateStrategy"]["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": 1}
    assert "tolerations" not in pod
    assert (environment(documents)["PEERD_DRAIN_TIMEOUT"], pod["terminationGracePeriodSeconds"]) == ("30s", 60)


def test_null_removes_no_object_that_pods_depend_on() -> None:
    taint = {"key": "example.com/peerd"}
    nulls = {
        "resourceQuota": None,
        "serviceAccount": {"create": None},
        "startupTaint": taint | {"timeoutSeconds": None},
    }
    without_random_secrets = {"tls": {"existingSecret": "my-ca"}, "membership": "dns"}
    expected = render({"peerd": without_random_secrets | {"startupTaint": taint}})
    assert render({"peerd": without_random_secrets | nulls}) == expected


def test_helpers_have_no_resources_if_the_value_is_null() -> None:
    values = {"helperResources": None, "startupTaint": {"key": "example.com/peerd"}}
    pods = dict(pod_specs(render({"peerd": values}, "--is-upgrade")))
    assert pods.pop("peerd-upgrade-check")["containers"][0]["resources"] == {"requests": {"cpu": "0", "memory": "0"}}
    assert {name for name, pod in pods.items() if any("resources" in one for one in containers(pod))} == {"peerd"}


def test_numeric_names_are_strings() -> None:
    names = "peerd.namespace.k8s=2024,peerd.tls.existingSecret=1e3,peerd.image.pullSecrets[0]=7"
    run = helm("template", "2024", CHART, "--set-string", names)
    for document in yaml_texts.parse_all(run.stdout):
        kubernetes_validate.validate(document, KUBERNETES[1], strict=True)


def test_values_replace_defaults_of_chart() -> None:
    """Each key and variable is there once: strict YAML parsers refuse duplicate keys."""
    labels, annotations = {"app.kubernetes.io/name": "mirror"}, {"prometheus.io/scrape": ""}
    monitor = {"enabled": True, "labels": {"app": "mirror"}}
    changed = {"podLabels": labels, "podAnnotations": annotations, "metrics": {"podMonitor": monitor}}
    run = helm("template", "peerd", CHART, "--show-only=templates/daemonset.yaml", values={"peerd": changed})
    assert (run.stdout.count("prometheus.io/scrape:"), run.stdout.count('scrape: ""')) == (1, 1)
    assert run.stdout.count("app.kubernetes.io/name:") == 2, "that of the DaemonSet and that of its pods"
    run = helm("template", "peerd", CHART, "--show-only=templates/monitoring.yaml", values={"peerd": changed})
    assert re.findall(r"^    app: (\w+)", run.stdout, re.MULTILINE) == ["mirror"]
    variable = {"name": "PEERD_LOG_LEVEL", "value": "debug"}
    variables = serve_of(render({"peerd": {"extraEnv": [variable]}}))["env"]
    assert [one for one in variables if one["name"] == variable["name"]] == [variable]


def test_variable_extends_value_of_chart() -> None:
    variable = {"name": "PEERD_HOSTS", "value": "$(PEERD_HOSTS) quay.io"}
    pod = peerd_of(render({"peerd": {"hosts": "ghcr.io", "extraEnv": [variable]}}))["spec"]["template"]["spec"]
    found = [one["value"] for each in containers(pod) for one in each["env"] if one["name"] == variable["name"]]
    assert found == ["ghcr.io quay.io"] * 2


def test_variable_cannot_extend_value_of_each_node() -> None:
    variable = {"name": "PEERD_NODE_NAME", "value": "$(PEERD_NODE_NAME)-a"}
    assert "cannot extend PEERD_NODE_NAME" in refusal({"peerd": {"extraEnv": [variable]}})


def test_no_container_has_two_variables_of_one_name(rendered: Rendered) -> None:
    names = [one["name"] for one in serve_of(rendered("defaults"))["env"]] + ["MINE"]
    variables = [{"name": name, "value": value} for value in ("first", "last") for name in names]
    documents = render({"peerd": {"extraEnv": variables, "startupTaint": {"key": "new"}}}, "--is-upgrade")
    assert {environment(documents)[name] for name in names} == {"last"}
    for _, pod in pod_specs(documents):
        for container in containers(pod):
            found = [one["name"] for one in container.get("env", [])]
            assert len(found) == len(set(found))


def test_certificate_follows_a_replaced_node_name(tmp_path: Path) -> None:
    variable = {"name": "PEERD_NODE_NAME", "value": "mine"}
    documents = render({"peerd": {"extraEnv": [variable]}})
    assert variable in peerd_of(documents)["spec"]["template"]["spec"]["initContainers"][0]["env"]
    assert environment_in(tmp_path, documents)["PEERD_TLS_CERT"] == f"{tmp_path}/tls/mine.crt"


def test_helm_lint() -> None:
    run = helm("lint", CHART, "--strict")
    assert run.returncode == 0, run.stdout
    assert set(re.findall(r"\[(\w+)\]", run.stdout)) <= {"INFO"}


@pytest.mark.smoke
def test_default_values_reuse_no_tag_and_no_access_check(rendered: Rendered) -> None:
    names = {one["name"] for one in serve_of(rendered("defaults"))["env"]}
    assert "PEERD_CACHE_DIR" in names
    assert names.isdisjoint({"PEERD_TAG_TTL", "PEERD_CONSENT_TTL"})


def test_settings_of_default_values(rendered: Rendered, tmp_path: Path) -> None:
    settings = settings_of(rendered("defaults"), tmp_path)
    assert (settings.consent, settings.pull_through, settings.air_gapped) == ("auto", True, False)
    assert (settings.hub_addr, settings.startup_taint, settings.take_over) == (None, None, False)
    assert (settings.cache_size, str(settings.cache_min_free), settings.prefetch) == (10 * 2**30, "16%", True)
    cache = volumes(peerd_of(rendered("defaults"))["spec"]["template"]["spec"])["cache"]
    assert cache["hostPath"]["path"] == "/var/lib/peerd"


@pytest.mark.system
@WITH_ALL_VALUES
def test_options_are_valid(values: str, rendered: Rendered, tmp_path: Path) -> None:
    documents = rendered(values)
    named = {one["name"] for one in serve_of(documents)["env"] if one["name"].startswith("PEERD_")}
    assert named - OPTION_VARIABLES == {"PEERD_NODE"}
    settings = settings_of(documents, tmp_path)
    assert settings.tls is not None
    assert (settings.node_name, settings.advertise_host) == ("node-1", "10.0.0.7")


def test_all_options_can_be_set(rendered: Rendered) -> None:
    """All but the one that disables TLS, and the labels, which come from the Node."""
    given = {one["name"] for values in MATRIX for one in serve_of(rendered(values))["env"]}
    assert OPTION_VARIABLES - given == {"PEERD_INSECURE_PEERS", "PEERD_NODE_LABEL"}


@pytest.mark.system
def test_settings_from_values(rendered: Rendered, tmp_path: Path) -> None:
    settings = settings_of(rendered("every option"), tmp_path)
    assert settings.zone == "zone-1"
    assert settings.filter_fp_rate == 0.001
    assert (settings.cache_size, settings.chunk_size, settings.prefetch) == (20 * 2**30, 4 * 2**20, False)
    assert [str(one) for one in settings.registry] == [
        "example.local=http://10.0.0.7:5000",
        "other.local:5000=https://10.0.0.8",
        "selftest.test=http://127.0.0.1:5007",
    ]
    assert [str(one) for one in settings.hub] == ["hf=https://huggingface.co", "internal=http://10.0.0.7:8081/hub"]
    assert settings.upstream_allow == ("*.example.local", "10.0.0.9:9000")
    assert (settings.pull_through, settings.upstream_deny_unlisted) == (False, True)
    assert (settings.tag_ttl, settings.mirror_timeout, settings.consent_ttl) == (60.0, 2.0, 90.0)
    assert settings.share_filter is not None
    assert settings.share_filter.pattern == r"^ghcr\.io/"
    assert (settings.upload_limit, settings.max_uploads, settings.drain_timeout) == (50 * 2**20, 8, 90.0)
    assert (settings.download_limit, settings.cluster_upstream_limit) == (200 * 2**20, 100 * 2**20)
    assert str(settings.cache_min_free) == "25%"
    assert settings.pod_hosts == ("data.example.com", "*.cdn.example.com:443")
    assert [str(one) for one in settings.hub_allow] == ["10.244.0.0/16", "2001:db8::/32"]


@pytest.mark.system
def test_list_of_kept_content_reaches_the_node_without_a_restart(rendered: Rendered, tmp_path: Path) -> None:
    documents = rendered("kept content")
    path = settings_of(documents, tmp_path).keep_file
    assert path is not None
    (everywhere, seeds), fault = parse_list(path.read_bytes())
    assert fault is None
    assert (str(everywhere.goal.reference), everywhere.copies) == ("docker.io/library/alpine:3.20", None)
    assert (seeds.copies, seeds.goal.selection.include, seeds.matches({"gpu": "true"})) == (2, ("*.json",), True)
    assert peerd_of(documents) == peerd_of(rendered("defaults"))


def test_min_free_can_be_zero() -> None:
    assert environment(render({"peerd": {"cache": {"minFree": 0}}}))["PEERD_CACHE_MIN_FREE"] == "0"


def test_large_numbers(rendered: Rendered, tmp_path: Path) -> None:
    documents = rendered("emptyDir as cache")
    assert environment(documents)["PEERD_CACHE_SIZE"] == "10737418240"
    assert "emptyDir" in volumes(peerd_of(documents)["spec"]["template"]["spec"])["cache"]


@pytest.mark.system
def test_extra_arguments_take_precedence(rendered: Rendered, tmp_path: Path) -> None:
    settings = settings_of(rendered("customised pods"), tmp_path)
    assert (settings.prefetch, settings.max_uploads) == (False, 4)


@pytest.mark.system
@pytest.mark.parametrize(
    ("hosts", "names"),
    [
        pytest.param(["docker.io", "https://ghcr.io/"], ["docker.io", "ghcr.io"], id="a list"),
        pytest.param(" docker.io\n  ghcr.io ", ["docker.io", "ghcr.io"], id="a string"),
        pytest.param("http://example.local:5000", ["http://example.local:5000"], id="with a scheme"),
        pytest.param("_default", ["_default"], id="all"),
        pytest.param("", [], id="none"),
    ],
)
def test_formats_of_hosts(hosts: str | list[str], names: list[str], tmp_path: Path) -> None:
    settings = settings_of(render({"peerd": {"hosts": hosts}}), tmp_path)
    assert [str(one) for one in settings.hosts] == names


@pytest.mark.parametrize(
    ("argument", "variable", "value"),
    [
        ("--set=peerd.hosts=a.example b.example", "PEERD_HOSTS", "a.example b.example"),
        ("--set=peerd.hosts={a.example,b.example}", "PEERD_HOSTS", "a.example b.example"),
        # k0s has a test for the paths in tests/docs, and k3s and RKE2 have theirs in tests/platforms.
        ("--kube-version=v1.33.4+k0s", "PEERD_CONTAINERD_CONFIG", "/etc/k0s/containerd.toml"),
        pytest.param("--set=peerd.logLevel=warn", "PEERD_LOG_LEVEL", "warning", id="warn of Azure/peerd"),
        pytest.param("--set=peerd.logLevel=panic", "PEERD_LOG_LEVEL", "error", id="panic of Azure/peerd"),
    ],
)
def test_arguments_of_helm(argument: str, variable: str, value: str) -> None:
    assert environment(render(None, argument))[variable] == value


@pytest.mark.system
def test_registries_without_mirrors(rendered: Rendered, tmp_path: Path) -> None:
    documents = rendered("mirrors not configured")
    settings = settings_of(documents, tmp_path)
    assert settings.hosts == ()
    assert [str(one) for one in settings.manual_hosts] == ["docker.io", "http://example.local:5000"]
    assert settings.upstream_allow == ("docker.io", "example.local:5000")
    assert settings.share_filter is not None
    shared = ["docker.io/library/a:1", "example.local:5000/a:1", "docker.io.evil.example/a:1", "ghcr.io/a/b:1"]
    assert [name for name in shared if settings.share_filter.search(name)] == shared[:2]
    mount = {one["name"]: one for one in serve_of(documents)["volumeMounts"]}["containerd-config"]
    assert mount["readOnly"] is True


def test_empty_list_of_hosts_restores_mirror_files(rendered: Rendered) -> None:
    """`peerd serve` without `--hosts` changes none of them."""
    names = {
        values: [one["name"] for one in peerd_of(rendered(values))["spec"]["template"]["spec"]["initContainers"]]
        for values in ("defaults", "no hosts")
    }
    assert names == {"defaults": ["prepare"], "no hosts": ["prepare", "restore"]}


@pytest.mark.parametrize(
    ("values", "failing", "commands", "code"),
    [
        ("defaults", "none", {"hosts", "certs"}, 0),
        ("defaults", "hosts", {"hosts", "certs"}, 0),
        ("defaults", "certs", {"hosts", "certs"}, 1),
        ("external certificates", "hosts", {"hosts"}, 0),
    ],
)
def test_only_a_missing_certificate_prevents_the_start(
    values: str, failing: str, commands: set[str], code: int, rendered: Rendered, tmp_path: Path
) -> None:
    (tmp_path / "peerd").write_text(f'#!/bin/sh\necho "$1"\n[ "$1" != {failing} ]\n')
    (tmp_path / "peerd").chmod(0o755)
    (prepare,) = peerd_of(rendered(values))["spec"]["template"]["spec"]["initContainers"]
    run = completed(prepare["command"], env={"PATH": f"{tmp_path}:/bin"})
    assert (set(run.stdout.split()), run.returncode) == (commands, code)


def test_length_of_name() -> None:
    assert peerd_of(render({"nameOverride": f"{'a' * 38}--b"}))["metadata"]["name"] == "a" * 38


def test_version_of_chart() -> None:
    chart: dict[str, Any] = yaml_texts.parse((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == __version__


def test_paths_of_later_folders() -> None:
    """Mirror files have absolute paths of certificates in these folders; the first may be a link to a later one."""
    folders = ["/etc/containerd/certs.d", "/etc/docker/certs.d", "/opt/certs.d"]
    documents = render({"peerd": {"containerd": {"hostsDir": folders[0], "laterHostsDirs": folders}}})
    mounts = {one["mountPath"]: one for one in serve_of(documents)["volumeMounts"]}
    hosts = volumes(peerd_of(documents)["spec"]["template"]["spec"])
    for folder in folders:
        assert hosts[mounts[folder]["name"]]["hostPath"]["path"] == folder
        assert mounts[folder]["readOnly"] is False
