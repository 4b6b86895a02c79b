"""Which upgrades the chart checks first, and what that check refuses. test_real_cluster.py has its dry run."""

import os
import sys
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
from click.testing import CliRunner

from app.cli import preflight
from tests.helm.api_server import ADMINISTRATOR, ApiServer
from tests.helm.chart import CHART, Document, environment, only, peerd_of, pod_specs, render, serve_of, template
from tests.helm.conftest import Rendered
from tests.helm.values import MATRIX
from tests.support.commands import completed

JOB = "peerd-upgrade-check"
NEW_IMAGE = {"image": {"ref": "peerd:new"}}


def roll_out(api: ApiServer, values: dict[str, Any], *, ready: int = 3) -> None:
    """Store a DaemonSet and its revision, as Kubernetes' controller does."""
    metadata = api.store(peerd_of(render({"peerd": values})), status={"numberReady": ready})["metadata"]
    api.store({"apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": metadata | {"name": metadata["uid"]}})


def check_of(api: ApiServer, folder: Path, values: dict[str, Any]) -> Document | None:
    """The pod that checks an upgrade to these values, if there is one."""
    server = ("--dry-run=server", "--kubeconfig", api.kubeconfig(folder / "kubeconfig", ADMINISTRATOR))
    return dict(pod_specs(template(CHART, "--is-upgrade", *server, values={"peerd": values}))).get(JOB)


@pytest.mark.parametrize(
    ("values", "is_checked"),
    [
        pytest.param(NEW_IMAGE, True, id="image"),
        pytest.param({"image": {"pullSecrets": ["other"]}}, True, id="pull secret"),
        pytest.param({"hubAllow": ["10.0.0.0/8"]}, True, id="option"),
        pytest.param({"extraArgs": ["--no-prefetch"]}, True, id="argument"),
        pytest.param({"podSecurityContext": {"fsGroup": 1}}, True, id="pod"),
        pytest.param({"podLabels": {"team": "a"}}, True, id="label"),
        pytest.param({"tolerations": []}, False, id="nodes"),
        pytest.param({"keep": ["alpine:3"]}, False, id="keep list"),
        pytest.param(NEW_IMAGE | {"nodeSelector": {"peerd": "off"}}, False, id="emergency switch"),
        pytest.param({"image": {"ref": "peerd:earlier"}}, False, id="reverted commit"),
        pytest.param(NEW_IMAGE | {"upgradeCheck": {"timeoutSeconds": 0}}, False, id="turned off"),
        pytest.param(NEW_IMAGE | {"upgradeCheck": None}, False, id="null"),
    ],
)
def test_only_what_is_new_is_checked(values: dict[str, Any], is_checked: bool, api: ApiServer, tmp_path: Path) -> None:
    roll_out(api, {"image": {"ref": "peerd:earlier"}})
    roll_out(api, {})
    assert (check_of(api, tmp_path, values) is not None) is is_checked


def test_no_check_without_a_working_peerd(api: ApiServer, tmp_path: Path) -> None:
    assert check_of(api, tmp_path, NEW_IMAGE) is None, "a parent chart enables peerd, whose namespace is missing"
    roll_out(api, {}, ready=0)
    assert check_of(api, tmp_path, NEW_IMAGE) is None


def test_check_needs_nothing_that_the_upgrade_creates(api: ApiServer, tmp_path: Path) -> None:
    roll_out(api, {"priorityClassName": ""})
    proxy = {"name": "HTTPS_PROXY", "valueFrom": {"secretKeyRef": {"name": "new", "key": "url"}}}
    values = {"serviceAccount": {"name": "new"}, "upstream": {"credentialsSecret": "new"}, "extraEnv": [proxy]}
    pod = check_of(api, tmp_path, values)
    assert pod is not None
    assert not pod.keys() & {"volumes", "priorityClassName"}
    *_, variable, dry_run = pod["containers"][0]["env"]
    assert variable["valueFrom"]["secretKeyRef"]["optional"] is True
    tried = preflight.DryRun.model_validate_json(dry_run["value"]).pod["spec"]
    assert (tried["serviceAccountName"], tried["priorityClassName"]) == ("peerd", None)


def test_check_has_the_pull_secrets_of_peerds_account(api: ApiServer, tmp_path: Path) -> None:
    roll_out(api, {})
    api.store(only(render(), "ServiceAccount", "peerd"), imagePullSecrets=[{"name": "mine"}])
    pod = check_of(api, tmp_path, NEW_IMAGE)
    assert pod is not None
    assert pod["imagePullSecrets"] == [{"name": "mine"}]


@pytest.mark.parametrize(("rule", "cpu"), [("default", "0"), ("min", "100m"), ("maxLimitRequestRatio", "100m")])
def test_check_requests_room_only_if_a_limit_range_demands_it(
    rule: str, cpu: str, api: ApiServer, tmp_path: Path
) -> None:
    roll_out(api, {})
    limit_range = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "company", "namespace": "peerd-ns"}}
    api.store(limit_range, spec={"limits": [{"type": "Container", rule: {"memory": "4"}}]})
    pod = check_of(api, tmp_path, NEW_IMAGE)
    assert pod is not None
    assert pod["containers"][0]["resources"]["requests"]["cpu"] == cpu


@pytest.mark.parametrize("values", MATRIX)
def test_valid_values_pass_without_their_files(values: str, rendered: Rendered) -> None:
    documents = rendered(values)
    result = CliRunner().invoke(preflight.main, serve_of(documents)["args"][1:], env=environment(documents))
    assert result.exit_code == 0, result.output


@pytest.mark.system
@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"hubAllow": ["10.0.0.0/99"]}, "is not a network"),
        ({"extraArgs": ["--no-such-option"]}, "--no-such-option"),
        ({"extraArgs": ["--config", "/in a volume/$peerd.yaml"]}, ""),
    ],
)
def test_command(values: dict[str, Any], error: str, tmp_path: Path) -> None:
    documents = render({"peerd": values}, "--is-upgrade")
    job = only(documents, "Job", JOB)
    kubernetes_validate.validate(job, kubernetes_validate.latest_version(), strict=True)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["env"][:-1] == serve_of(documents)["env"]
    variables = environment(documents) | {"PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
    run = completed([*container["command"], *container["args"]], env=variables, cwd=tmp_path, timeout=120)
    assert bool(run.returncode) == bool(error), run.stderr
    assert error in run.stderr
