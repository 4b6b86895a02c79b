"""What Kubernetes' own API server makes of the chart: its port reservation, and upgrades that it would refuse."""

import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.consoles import lines
from tests.docs.markdown import Page
from tests.helm.chart import CHART, Document, environment, helm_program
from tests.helm.real_cluster import CHECK, HelmRelease, running_control_plane
from tests.kubernetes.kube_apiserver import KubeApiserver
from tests.support.conda_programs import conda_folder
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

WITH_EACH_HELM = pytest.mark.parametrize("release", ["Helm 3", "Helm 4"], indirect=True)
MORE_CPU = "--set=peerd.resources.requests.cpu=750m"
WITHOUT_RESERVATION = "--set=peerd.skipPortReservation=true"
WITH_RESERVATION = "--set=peerd.skipPortReservation=false"


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[KubeApiserver, Path]]:
    folder = tmp_path_factory.mktemp("control-plane")
    with running_control_plane(folder) as api:
        yield api, folder


@pytest.fixture
def release(request: pytest.FixtureRequest, control_plane: tuple[KubeApiserver, Path]) -> Iterator[HelmRelease]:
    """Not installed yet. It uses Helm 4, which applies objects on the server as Flux does, unless a test chooses."""
    program = helm_program() if getattr(request, "param", "") == "Helm 3" else conda_folder("helm") / "helm"
    release = HelmRelease(*control_plane, program)
    yield release
    release.helm("uninstall", "peerd", "--no-hooks", "--ignore-not-found").check_returncode()
    release.kubectl("delete", "services", "--all").check_returncode()


def company(kind: str, spec: Document, version: str = "v1") -> Document:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": "company"}, "spec": spec}


def service_at(node_port: int) -> Document:
    return company("Service", {"type": "NodePort", "ports": [{"port": 80, "nodePort": node_port}]})


def is_free(release: HelmRelease, node_port: int) -> bool:
    """Whether another Service can get the port. A dry run would not allocate it."""
    run = release.create(service_at(node_port))
    assert run.returncode == 0 or "provided port is already allocated" in run.stderr, run.stderr
    release.kubectl("delete", "service", "company", "--ignore-not-found").check_returncode()
    return run.returncode == 0


def add_quota(release: HelmRelease, hard: dict[str, str]) -> None:
    release.create(company("ResourceQuota", {"hard": hard})).check_returncode()
    wait_until(lambda: all("used" in one["status"] for one in release.objects("quota")), "it applies", seconds=120)


class TestPortReservation:
    @WITH_EACH_HELM
    def test_from_the_upgrade_until_the_rollback(self, release: HelmRelease) -> None:
        release.install_and_start(WITHOUT_RESERVATION)
        succeeded, printed = release.upgrade(WITH_RESERVATION)
        assert succeeded, printed
        assert not is_free(release, 30000)
        release.helm("rollback", "peerd").check_returncode()
        assert is_free(release, 30000)

    def test_follows_the_addresses_until_the_uninstall(self, release: HelmRelease) -> None:
        release.install().check_returncode()
        assert not is_free(release, 30000)
        succeeded, printed = release.upgrade("--set=peerd.addresses.http=[::1]:32767,peerd.addresses.hub=[::]:30001")
        assert succeeded, printed
        assert [is_free(release, port) for port in (30000, 30001, 32767)] == [True, False, False]
        release.helm("uninstall", "peerd", "--no-hooks").check_returncode()
        assert is_free(release, 30001)

    def test_port_is_taken(self, release: HelmRelease) -> None:
        release.create(service_at(30000)).check_returncode()
        refusal = release.install().stderr
        assert f"the Service {release.namespace}/company has the node port 30000" in refusal
        assert "set peerd.addresses.http to a port below 30000" in refusal
        release.install("--set=peerd.addresses.http=127.0.0.1:5000").check_returncode()

    @pytest.mark.parametrize("resource", ["services.nodeports", "count/services"])
    def test_quota_forbids_it(self, resource: str, release: HelmRelease) -> None:
        add_quota(release, {resource: "0"})
        refusal = release.install().stderr
        assert f"Raise its {resource} by 1" in refusal
        assert "peerd.skipPortReservation=true" in refusal

    def test_quota_has_just_enough_room(self, release: HelmRelease) -> None:
        add_quota(release, {"services.nodeports": "1", "services": "1k"})
        release.install().check_returncode()
        succeeded, printed = release.upgrade("--set=peerd.addresses.http=127.0.0.1:30001")
        assert succeeded, printed

    def test_policy_forbids_it(self, release: HelmRelease) -> None:
        release.install_and_start(WITHOUT_RESERVATION)
        rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["services"], "operations": ["CREATE"]}
        expression = f"object.spec.type != 'NodePort' || request.namespace != '{release.namespace}'"
        policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]}
        for kind, spec in (("", policy), ("Binding", {"policyName": "company", "validationActions": ["Deny"]})):
            document = company(f"ValidatingAdmissionPolicy{kind}", spec, "admissionregistration.k8s.io/v1")
            release.create(document).check_returncode()
        wait_until(lambda: release.create(service_at(30080), "--dry-run=server").returncode, "it applies", seconds=120)
        before = release.pods()

        succeeded, printed = release.upgrade(WITH_RESERVATION, MORE_CPU)
        assert not succeeded
        assert "ValidatingAdmissionPolicy 'company'" in printed
        assert "peerd.skipPortReservation=true" in printed
        assert release.pods() == before
        succeeded, printed = release.upgrade(WITHOUT_RESERVATION, MORE_CPU)
        assert succeeded, printed


class TestUpgradeCheck:
    @WITH_EACH_HELM
    def test_refused_pod_stops_no_node_and_leaves_nothing(self, release: HelmRelease) -> None:
        limits = {"limits": [{"type": "Container", "default": {"cpu": "500m"}}]}
        release.create(company("LimitRange", limits)).check_returncode()
        release.install_and_start()
        before = release.pods()

        succeeded, printed = release.upgrade(MORE_CPU)
        assert not succeeded
        assert "must be less than or equal to cpu limit of 500m" in printed
        assert "peerd.resources" in printed
        assert release.pods() == before

        def leftovers() -> list[str]:
            names = (one["metadata"]["name"] for one in release.objects("pods,jobs,serviceaccounts,roles,rolebindings"))
            return [name for name in names if name.startswith(CHECK)]

        assert leftovers()
        assert release.upgrade() == (True, ""), "the running values need no check"
        wait_until(lambda: not leftovers(), "nothing is left of the check", seconds=120)

        succeeded, printed = release.upgrade(MORE_CPU, "--set=peerd.resources.limits.cpu=2")
        assert succeeded, printed

    def test_missing_priority_class(self, release: HelmRelease) -> None:
        release.install_and_start()
        succeeded, printed = release.upgrade("--set=peerd.priorityClassName=misspelt")
        assert not succeeded
        assert "no PriorityClass with name misspelt" in printed

    def test_full_quota_refuses_only_a_pod_that_needs_more(self, release: HelmRelease) -> None:
        release.install_and_start()
        add_quota(release, {"requests.cpu": "100m"})
        for more in (MORE_CPU, "--set=peerd.takeOver=true"):
            succeeded, printed = release.upgrade(more)
            assert not succeeded
            assert "exceeded quota: company" in printed
        succeeded, printed = release.upgrade("--set=peerd.resources.requests.memory=0.2Gi")
        assert succeeded, printed


class TestOffSwitch:
    @staticmethod
    def follow(release: HelmRelease, text: str) -> None:
        """Run the manual's command that contains `text`."""
        (command,) = (line.text for line in lines() if line.page == "docs/emergencies.md" and text in line.text)
        release.kubectl(*shlex.split(command.removeprefix("kubectl -n peerd-ns"))).check_returncode()

    @staticmethod
    def state(release: HelmRelease) -> tuple[int, str]:
        """The number of pods that Kubernetes wants after the last change, and their log level."""
        (daemon_set,) = wait_until(
            lambda: release.objects("daemonsets"),
            "Kubernetes sees the change",
            holds=lambda found: found[0]["status"].get("observedGeneration") == found[0]["metadata"]["generation"],
            seconds=120,
        )
        return daemon_set["status"]["desiredNumberScheduled"], environment([daemon_set])["PEERD_LOG_LEVEL"]

    @staticmethod
    def upgrade(release: HelmRelease, *options: str) -> str:
        run = release.helm("upgrade", "peerd", CHART, "--reset-then-reuse-values", *options)
        assert run.returncode == 0, run.stderr
        return run.stdout

    @WITH_EACH_HELM
    def test_outlasts_upgrades_and_a_rollback(self, release: HelmRelease) -> None:
        release.install().check_returncode()
        self.follow(release, "peerd-is-off")
        assert "IS TURNED OFF" in self.upgrade(release, "--set=peerd.logLevel=debug,peerd.nodeSelector.pool=a")
        assert self.state(release) == (0, "debug")
        release.helm("rollback", "peerd", "1").check_returncode()
        assert self.state(release) == (0, "info")
        self.follow(release, '"nodeName": null')
        assert self.state(release) == (1, "info")
        assert "IS TURNED OFF" not in self.upgrade(release, "--set=peerd.logLevel=error,peerd.nodeSelector=null")
        assert self.state(release) == (1, "error")

    def test_stopping_pod_restores_the_files_only_if_peerd_is_off(self, release: HelmRelease) -> None:
        release.install_and_start()
        (pod,) = release.objects("pods", "--selector=app=peerd")
        hook = pod["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]

        def restores() -> bool:
            run = release.run_in(pod, [*hook, "--help"])  # So that it changes no file of this machine.
            assert run.returncode == 0, run.stderr
            return "Restore the original files" in run.stdout

        assert not restores()
        self.follow(release, "peerd-is-off")
        assert restores()
        self.follow(release, '"nodeName": null')
        self.upgrade(release, "--set-string=peerd.nodeSelector.peerd=off")
        assert restores()
        release.kubectl("delete", "daemonset", "peerd").check_returncode()
        assert not restores()

    def test_outlasts_forced_conflicts(self, release: HelmRelease) -> None:
        release.install().check_returncode()
        self.follow(release, "peerd-is-off")
        self.upgrade(release, "--force-conflicts", "--set=peerd.logLevel=debug")
        assert self.state(release) == (0, "debug")

    @WITH_EACH_HELM
    def test_patched_node_selector_outlasts_upgrades(self, release: HelmRelease) -> None:
        patch = """--patch={"spec": {"template": {"spec": {"nodeSelector": {"peerd": "off"}}}}}"""
        release.install().check_returncode()
        release.kubectl("patch", "daemonset", "peerd", "--field-manager=helm", patch).check_returncode()
        for level in ("debug", "error"):
            self.upgrade(release, f"--set=peerd.logLevel={level}")
            assert self.state(release) == (0, level)
        self.follow(release, '"peerd": null')
        self.upgrade(release, "--set=peerd.logLevel=info")
        assert self.state(release) == (1, "info")

    @WITH_EACH_HELM
    def test_value_turns_peerd_off_and_on(self, release: HelmRelease) -> None:
        release.install("--set-string=peerd.nodeSelector.peerd=off").check_returncode()
        assert self.state(release) == (0, "info")
        assert "IS TURNED OFF" not in self.upgrade(release, "--set=peerd.nodeSelector.peerd=null")
        assert self.state(release) == (1, "info")


@WITH_EACH_HELM
def test_reused_values_that_trust_peer_tags_stop_no_pod(release: HelmRelease, tmp_path: Path) -> None:
    """The value is a default of the installed chart, so the user's own values do not show it."""
    earlier = shutil.copytree(CHART, tmp_path / "chart")
    for file, old, new in (
        (earlier / "values.yaml", "  upstream:\n", "  upstream:\n    trustPeerTags: true\n"),
        (earlier / "templates/daemonset.yaml", '{{- include "peerd.checkTrustPeerTags" . }}', ""),
    ):
        file.write_text(file.read_text().replace(old, new))
    release.install_and_start(chart=earlier)
    before = release.objects("daemonsets")
    succeeded, printed = release.upgrade()
    assert not succeeded
    assert release.objects("daemonsets") == before
    (advice,) = re.findall(r"pass (--set \S+)", printed)
    succeeded, printed = release.upgrade(*advice.split())
    assert succeeded, printed
    assert release.upgrade() == (True, ""), "the value does not come back"


def test_server_accepts_variables_that_replace_the_charts(release: HelmRelease) -> None:
    variables = '[{"name": "PEERD_ADVERTISE_HOST", "value": "10.0.0.7"}, {"name": "PEERD_NODE_NAME", "value": "a"}]'
    run = release.install(f"--set-json=peerd.extraEnv={variables}")
    assert run.returncode == 0, run.stderr


@WITH_EACH_HELM
def test_trial_on_one_node_pool_widens_as_the_manual_says(release: HelmRelease, tmp_path: Path) -> None:
    _, one_pool, all_nodes = Page.named("docs/install.md").blocks("yaml")
    values = tmp_path / "values.yaml"

    def selector() -> dict[str, str]:
        (daemon_set,) = release.objects("daemonsets")
        return daemon_set["spec"]["template"]["spec"]["nodeSelector"]

    values.write_text(one_pool)
    release.install(f"--values={values}").check_returncode()
    assert selector() == {"kubernetes.io/os": "linux", "eks.amazonaws.com/nodegroup": "canary"}

    values.write_text(all_nodes)
    run = release.helm("upgrade", "peerd", CHART, "--reset-then-reuse-values", f"--values={values}")
    assert run.returncode == 0, run.stderr
    assert selector() == {"kubernetes.io/os": "linux"}
