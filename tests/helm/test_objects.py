"""The chart's objects: pods, service accounts, monitors and uninstall hooks."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

import click
import pytest

from app import __version__
from app.cli import main, overdue
from tests.helm.api_server import ApiServer, Key
from tests.helm.chart import (
    CHART,
    ROOT,
    Document,
    containers,
    environment,
    is_hook,
    only,
    peerd_of,
    pod_specs,
    pod_templates,
    render,
    serve_of,
    template,
    volumes,
    weight,
)
from tests.helm.conftest import Rendered
from tests.helm.scheduling import CORDONED, FULL, NOT_READY, UNREACHABLE, can_be_scheduled, selects
from tests.helm.values import EXISTING_CONFIG_MAPS, EXISTING_SECRETS, MATRIX
from tests.support import yaml_texts

WITH_ALL_VALUES = pytest.mark.parametrize("values", MATRIX)
CONTROL_PLANE = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
HOST_PORTS = {
    **dict.fromkeys((2379, 2380, 2381), "etcd"),
    **dict.fromkeys((4240, 4244, 9879, 9890, 9962, 9965), "Cilium"),
    **dict.fromkeys((5000, 5001), "the Datadog agent"),
    5001: "the embedded registry of k3s and RKE2",
    5473: "Calico's Typha",
    **dict.fromkeys((6443, 6444, 9345), "API servers"),
    **dict.fromkeys((7472, 7473, 7946), "MetalLB"),
    **dict.fromkeys((2377, 4789, 7946), "Docker Swarm"),
    8472: "VXLAN of Flannel and Cilium",
    **dict.fromkeys((8080, 9253, 9353), "NodeLocal DNSCache"),
    9099: "Calico",
    9100: "node exporter",
    **dict.fromkeys((10248, 10249, 10250, 10255, 10256, 10257, 10259), "Kubernetes"),
}
MIRROR_OPTIONS = {
    "containerd-config": "PEERD_CONTAINERD_CONFIG",
    "containerd-socket": "PEERD_CONTAINERD_SOCKET",
    "hosts-dir": "PEERD_HOSTS_DIR",
}
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
DIGEST = f"sha256:{'0' * 64}"
GPU = {"key": "gpu", "value": "yes", "effect": "NoSchedule"}


def restore_pod(documents: list[Document]) -> Document:
    """The pod that restores mirror files when the release is deleted."""
    pod: Document = only(documents, "DaemonSet", "peerd-restore")["spec"]["template"]["spec"]
    return pod


class TestPod:
    def test_uses_host_network(self, rendered: Rendered) -> None:
        daemon_set = peerd_of(rendered("defaults"))
        pod = daemon_set["spec"]["template"]
        assert daemon_set["metadata"]["namespace"] == "peerd-ns"
        assert pod["metadata"]["labels"]["app"] == "peerd"
        assert pod["spec"]["hostNetwork"] is True
        assert pod["spec"]["dnsPolicy"] == "ClusterFirstWithHostNet"
        assert pod["spec"]["enableServiceLinks"] is False

    def test_environment_identifies_pod(self, rendered: Rendered) -> None:
        """`app/kubernetes/events.py` reads these variables, because the pod's host name is that of its node."""
        fields = {
            one["name"]: one["valueFrom"]["fieldRef"]["fieldPath"]
            for one in serve_of(rendered("defaults"))["env"]
            if "valueFrom" in one
        }
        assert fields == {
            "PEERD_NODE_NAME": "spec.nodeName",
            "PEERD_ADVERTISE_HOST": "status.hostIP",
            "POD_NAME": "metadata.name",
            "POD_UID": "metadata.uid",
            "POD_NAMESPACE": "metadata.namespace",
        }

    def test_http_listener_is_on_loopback(self, rendered: Rendered) -> None:
        assert environment(rendered("defaults"))["PEERD_HTTP_ADDR"] == "127.0.0.1:30000"
        assert environment(rendered("defaults"))["PEERD_NODE"] == "http://127.0.0.1:30000"
        assert environment(rendered("IPv6 addresses"))["PEERD_NODE"] == "http://[::1]:30000"

    @WITH_ALL_VALUES
    def test_probes_and_services_use_listener_ports(self, values: str, rendered: Rendered) -> None:
        documents = rendered(values)
        options, container = environment(documents), serve_of(documents)
        expected_ports = {
            key: int(options[f"PEERD_{name}_ADDR"].rpartition(":")[2])
            for key, name in ((("peer", "TCP"), "PEER"), (("gossip", "TCP"), "GOSSIP"))
        }
        host, _, port = options["PEERD_METRICS_ADDR"].rpartition(":")
        expected_ports["metrics", "TCP"] = int(port)
        if "PEERD_SERF_BIND" in options:
            serf = int(options["PEERD_SERF_BIND"].rpartition(":")[2])
            expected_ports |= {("serf-tcp", "TCP"): serf, ("serf-udp", "UDP"): serf}
        request = container["livenessProbe"]["httpGet"]
        assert (request["path"], request["port"]) == ("/healthz", int(port))
        assert request.get("host") == (None if host in ("0.0.0.0", "[::]") else host)
        assert container["startupProbe"]["exec"]["command"][-2:] == [host.strip("[]"), port]
        (service,) = (one for one in documents if one["metadata"]["name"].endswith("-members"))
        assert service["spec"]["clusterIP"] == "None"
        assert service["spec"]["publishNotReadyAddresses"] is True
        found = {(one["name"], one.get("protocol", "TCP")): one["port"] for one in service["spec"]["ports"]}
        assert found == expected_ports

    @WITH_ALL_VALUES
    def test_node_ports_are_reserved_without_traffic(self, values: str, rendered: Rendered) -> None:
        documents = rendered(values)
        addresses = [value for name, value in environment(documents).items() if name.endswith(("_ADDR", "_BIND"))]
        ports = {int(address.rpartition(":")[2]) for address in addresses}
        (service,) = (one for one in documents if one["metadata"]["name"].endswith("-port-reservation"))
        reserved = {(one["nodePort"], one["protocol"]) for one in service["spec"]["ports"]}
        assert reserved == {(port, "UDP") for port in ports if 30000 <= port <= 32767}
        selector = service["spec"]["selector"]
        assert not any(selector.items() <= pod["metadata"]["labels"].items() for _, pod in pod_templates(documents))
        assert service["metadata"]["labels"]["service.kubernetes.io/service-proxy-name"] == "none"

    @pytest.mark.parametrize("value", ["peerd.addresses.http=127.0.0.1:29999", "peerd.skipPortReservation=true"])
    def test_without_port_reservation(self, value: str) -> None:
        documents = render(None, f"--set={value}")
        assert [one["metadata"]["name"] for one in documents if one["kind"] == "Service"] == ["peerd-members"]

    @WITH_ALL_VALUES
    def test_rolling_update_strategy(self, values: str, rendered: Rendered) -> None:
        """Kubernetes accepts either `maxSurge` or `maxUnavailable`.

        It never schedules two pods with the same host port on one node.
        """
        documents = rendered(values)
        update = peerd_of(documents)["spec"]["updateStrategy"]["rollingUpdate"]
        takes_over = environment(documents).get("PEERD_TAKE_OVER") == "true"
        assert takes_over is (values == "take-over")
        if takes_over:  # Otherwise `peerd hosts install` would take containerd away from the running pod.
            prepare = peerd_of(documents)["spec"]["template"]["spec"]["initContainers"][0]
            assert {"name": "PEERD_TAKE_OVER", "value": "true"} in prepare["env"]
        nodes = MATRIX[values].get("peerd", {}).get("maxUnavailable", "10%")
        assert (update["maxSurge"], update["maxUnavailable"]) == ((nodes, 0) if takes_over else (0, nodes))
        assert not any("ports" in one for one in containers(peerd_of(documents)["spec"]["template"]["spec"]))

    def test_old_pod_waits_for_slow_start(self, rendered: Rendered) -> None:
        """Until the new process is ready, the old one answers the new pod's probes.

        With the requested CPU, a start takes 35 seconds.
        """
        assert peerd_of(rendered("take-over"))["spec"]["minReadySeconds"] >= 35

    @WITH_ALL_VALUES
    def test_grace_period_exceeds_drain(self, values: str, rendered: Rendered) -> None:
        documents = rendered(values)
        drain = int(environment(documents)["PEERD_DRAIN_TIMEOUT"].removesuffix("s"))
        assert peerd_of(documents)["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] >= drain + 15

    def test_defaults_under_disk_pressure_and_on_full_nodes(self, rendered: Rendered) -> None:
        """The kubelet admits only critical pods under pressure.

        Such a pod would evict others if it came in addition.
        """
        documents = rendered("defaults")
        assert {pod["priorityClassName"] for _, pod in pod_specs(documents)} == {"system-node-critical"}
        strategy = peerd_of(documents)["spec"]["updateStrategy"]
        assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": "10%"}}
        assert "ephemeral-storage" in serve_of(documents)["resources"]["requests"]

    def test_default_resources(self, rendered: Rendered) -> None:
        """They are those of the docs. A CPU limit would slow pulls down."""
        assert serve_of(rendered("defaults"))["resources"] == {
            "requests": {"cpu": "100m", "memory": "256Mi", "ephemeral-storage": "128Mi"},
            "limits": {"memory": "1Gi"},
        }

    def test_quota_admits_the_priority_class(self, rendered: Rendered) -> None:
        quota = only(rendered("defaults"), "ResourceQuota", "peerd-priority")
        assert quota["metadata"]["namespace"] == "peerd-ns"
        assert quota["spec"]["scopeSelector"]["matchExpressions"][0]["values"] == ["system-node-critical"]
        for documents in (rendered("customised pods"), render({"peerd": {"resourceQuota": False}})):
            assert "ResourceQuota" not in {one["kind"] for one in documents}

    @WITH_ALL_VALUES
    def test_security_context(self, values: str, rendered: Rendered) -> None:
        for _, pod in pod_specs(rendered(values)):
            for container in containers(pod):
                given = {**pod.get("securityContext", {}), **container["securityContext"]}
                assert given["readOnlyRootFilesystem"] is True
                assert given["allowPrivilegeEscalation"] is False
                assert given["capabilities"] == {"drop": ["ALL"]}
                assert given["seccompProfile"] == {"type": "RuntimeDefault"}
                assert "privileged" not in given

    @WITH_ALL_VALUES
    def test_volumes_and_mounts(self, values: str, rendered: Rendered) -> None:
        documents = rendered(values)
        secrets = {one["metadata"]["name"]: set(one["data"]) for one in documents if one["kind"] == "Secret"}
        maps = {one["metadata"]["name"]: set(one["data"]) for one in documents if one["kind"] == "ConfigMap"}
        secrets |= {name: set(keys) for name, keys in EXISTING_SECRETS.items()}
        maps |= {name: set(keys) for name, keys in EXISTING_CONFIG_MAPS.items()}
        for name, pod in pod_specs(documents):
            existing_volumes, mounted = volumes(pod), set()
            for container in containers(pod):
                paths = [mount["mountPath"] for mount in container.get("volumeMounts", [])]
                assert len(set(paths)) == len(paths)
                mounted |= {mount["name"] for mount in container.get("volumeMounts", [])}
            assert mounted == set(existing_volumes), name
            for volume in existing_volumes.values():
                if secret := volume.get("secret"):
                    assert {item["key"] for item in secret.get("items", [])} <= secrets[secret["secretName"]]
                if config_map := volume.get("configMap"):
                    assert {item["key"] for item in config_map.get("items", [])} <= maps[config_map["name"]]

    @WITH_ALL_VALUES
    def test_only_init_container_gets_ca_key(self, values: str, rendered: Rendered) -> None:
        documents = rendered(values)
        seen = set()
        for name, pod in pod_specs(documents):
            for container in containers(pod):
                for mount in container.get("volumeMounts", []):
                    secret = volumes(pod)[mount["name"]].get("secret", {})
                    keys = {item["key"] for item in secret.get("items", [])}
                    if secret and (not keys or "tls.key" in keys):
                        seen.add((name, container["name"]))
        has_external_certificates = values == "external certificates"
        assert seen == (set() if has_external_certificates else {(peerd_of(documents)["metadata"]["name"], "prepare")})

    def test_scheduling_and_pull_values(self, rendered: Rendered) -> None:
        documents = rendered("customised pods")
        values = MATRIX["customised pods"]["peerd"]
        for _, pod in pod_specs(documents):
            assert pod["imagePullSecrets"] == [{"name": "a"}, {"name": "b"}]
            assert pod["nodeSelector"] == {"pool": "gpu", "kubernetes.io/os": "linux"}
            assert selects(pod, pod["nodeSelector"])
            assert not selects(pod, pod["nodeSelector"] | {"virtual": "yes"})
            assert "priorityClassName" not in pod
            assert {one["imagePullPolicy"] for one in containers(pod)} == {"Always"}
        assert peerd_of(documents)["spec"]["template"]["spec"]["tolerations"] == values["tolerations"]
        assert serve_of(documents)["resources"]["limits"] == {"memory": "2Gi", "cpu": 2}
        default = peerd_of(rendered("defaults"))["spec"]["template"]["spec"]
        assert default["tolerations"] == [{"operator": "Exists"}]

    def test_ports_do_not_conflict_with_common_programs(self, rendered: Rendered) -> None:
        options = environment(rendered("defaults"))
        ports = {int(value.rpartition(":")[2]) for name, value in options.items() if name.endswith(("_ADDR", "_BIND"))}
        assert ports & HOST_PORTS.keys() == set()

    @pytest.mark.parametrize(
        ("given", "image"),
        [
            ({"ref": "registry.example/peerd:1.2.3"}, "registry.example/peerd:1.2.3"),
            ({"repository": "a.example:5000/peerd"}, f"a.example:5000/peerd:{__version__}"),
            ({"ref": "b.example/old:1", "repository": "a.example/peerd", "tag": 2}, "a.example/peerd:2"),
            ({"repository": "a.example/peerd", "digest": DIGEST}, f"a.example/peerd@{DIGEST}"),
            ({"repository": "a.example/peerd", "tag": "2", "digest": DIGEST}, f"a.example/peerd:2@{DIGEST}"),
            ({"ref": f"a.example:5000/peerd:1@{DIGEST}", "tag": "2"}, "a.example:5000/peerd:2"),
            ({"ref": "a.example:5000/peerd", "tag": "2"}, "a.example:5000/peerd:2"),
        ],
    )
    def test_image(self, given: dict[str, Any], image: str) -> None:
        documents = render({"peerd": {"image": given, "startupTaint": {"key": "new"}}})
        assert {one["image"] for _, pod in pod_specs(documents) for one in containers(pod)} == {image}


class TestCommands:
    @WITH_ALL_VALUES
    def test_commands_and_options_exist(self, values: str, rendered: Rendered) -> None:
        seen = set()
        for _, pod in pod_specs(rendered(values)):
            for container in containers(pod):
                arguments = [*container["command"], *container.get("args", [])]
                if "peerd" not in arguments:
                    continue
                arguments = arguments[arguments.index("peerd") :]
                command: click.Command = main
                context = click.Context(main)
                while isinstance(command, click.Group):
                    found = command.get_command(context, arguments[1])
                    assert found is not None, arguments
                    command, context, arguments = found, click.Context(found, parent=context), arguments[1:]
                known = {name for one in command.params for name in (*one.opts, *one.secondary_opts)}
                assert {word.partition("=")[0] for word in arguments if str(word).startswith("--")} <= known
                seen.add(command.name)
        assert "serve" in seen


class TestNames:
    def test_name_override(self, rendered: Rendered) -> None:
        documents = rendered("own names and namespace")
        assert all(one["metadata"]["name"].startswith("mirror") for one in documents)
        assert {one["metadata"].get("namespace", "mirror-ns") for one in documents} == {"mirror-ns"}
        assert environment(documents)["PEERD_JOIN"] == "mirror-members.mirror-ns.svc:5003"
        assert peerd_of(documents)["spec"]["selector"] == {"matchLabels": {"app": "peerd"}}
        assert not [one for one in documents if one["kind"] == "Namespace"]

    def test_common_labels(self) -> None:
        values = {**MATRIX["all monitoring objects"]["peerd"], "startupTaint": {"key": "new"}}
        documents = render({"peerd": {**values, "commonLabels": {"team": "platform"}}})
        for labelled in (*documents, *(pod for _, pod in pod_templates(documents))):
            assert labelled["metadata"]["labels"]["team"] == "platform"
        assert peerd_of(documents)["spec"]["selector"] == {"matchLabels": {"app": "peerd"}}

    @pytest.mark.parametrize("create", [True, False])
    def test_service_account(self, create: bool) -> None:
        documents = render({"peerd": {"serviceAccount": {"name": "mine", "create": create}}})
        assert peerd_of(documents)["spec"]["template"]["spec"]["serviceAccountName"] == "mine"
        objects = [one for one in documents if one["metadata"]["name"] != "peerd-uninstaller"]
        assert {subject["name"] for one in objects for subject in one.get("subjects", [])} == {"mine"}
        assert [one["metadata"]["name"] for one in objects if one["kind"] == "ServiceAccount"] == ["mine"] * create

    def test_namespace(self) -> None:
        made = only(render(), "Namespace", "peerd-ns")
        assert made["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "privileged"
        assert "Namespace" not in {one["kind"] for one in render(None, "--namespace", "peerd-ns")}

    def test_bindings_refer_to_existing_objects(self, rendered: Rendered) -> None:
        documents = rendered("defaults")
        names = {(one["kind"], one["metadata"]["name"]) for one in documents}
        bindings = [one for one in documents if one["kind"].endswith("Binding")]
        assert len(bindings) == 4
        for binding in bindings:
            assert (binding["roleRef"]["kind"], binding["roleRef"]["name"]) in names
            assert {(one["kind"], one["name"]) for one in binding["subjects"]} <= names
            assert {one["namespace"] for one in binding["subjects"]} == {"peerd-ns"}

    @pytest.mark.parametrize(
        ("verb", "group", "key", "is_allowed"),
        [
            ("create", "", ("events", "peerd-ns", ""), True),
            ("patch", "", ("events", "peerd-ns", "peerd-node-1.x"), True),
            ("get", "", ("pods", "peerd-ns", "peerd-node-1"), True),
            ("get", "", ("nodes", "", "node-1"), True),
            ("create", "", ("events", "default", ""), False),
            ("get", "", ("pods", "default", "other"), False),
            ("list", "", ("nodes", "", ""), False),
            ("patch", "", ("nodes", "", "node-1"), False),
            ("get", "", ("secrets", "peerd-ns", "peerd-ca"), False),
            ("delete", "apps", ("daemonsets", "peerd-ns", "peerd"), False),
        ],
    )
    def test_permissions(self, verb: str, group: str, key: Key, is_allowed: bool, rendered: Rendered) -> None:
        """`app/kubernetes/api.py` sends these requests."""
        api = ApiServer()
        for document in rendered("defaults"):
            if document["kind"].startswith(("Role", "ClusterRole")):
                api.store(document)
        account = peerd_of(rendered("defaults"))["spec"]["template"]["spec"]["serviceAccountName"]
        assert api.allows(f"system:serviceaccount:peerd-ns:{account}", verb, group, key) is is_allowed


class TestStartupTaint:
    TAINTS = ({"key": "example.com/peerd", "value": "true", "effect": "NoSchedule"},)

    def test_peerd_and_the_safety_net_run_on_tainted_nodes(self, rendered: Rendered) -> None:
        pods = dict(pod_specs(rendered("startup taint")))
        assert can_be_scheduled(pods["peerd"], self.TAINTS)
        assert can_be_scheduled(pods["peerd-restore"], self.TAINTS)
        assert can_be_scheduled(pods["peerd-taint"], self.TAINTS)
        assert environment(rendered("startup taint"))["PEERD_STARTUP_TAINT"] == "example.com/peerd"

    def test_safety_net_avoids_nodes_that_karpenter_could_remove(self, rendered: Rendered) -> None:
        """Only as a preference, because Karpenter may manage all nodes."""
        pod = dict(pod_specs(rendered("startup taint")))["peerd-taint"]
        affinity = pod["affinity"]
        assert selects(pod, pod["nodeSelector"] | {"karpenter.sh/nodepool": "default"})
        assert {*affinity["podAffinity"], *affinity["podAntiAffinity"]} == {PREFERRED}
        (nodes,), (pods,) = affinity["nodeAffinity"][PREFERRED], affinity["podAffinity"][PREFERRED]
        assert nodes["preference"]["matchExpressions"] == [{"key": "karpenter.sh/nodepool", "operator": "DoesNotExist"}]
        assert pods["podAffinityTerm"]["labelSelector"]["matchLabels"] == {"k8s-app": "kube-dns"}

    def test_safety_net_does_not_stop_with_peerd(self) -> None:
        values = {"startupTaint": {"key": "new"}, "nodeSelector": {"peerd": "off"}, "image": {"pullPolicy": "Always"}}
        deployment = only(render({"peerd": values}), "Deployment", "peerd-taint")["spec"]
        pod = deployment["template"]["spec"]
        assert deployment["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
        assert pod["nodeSelector"] == {"kubernetes.io/os": "linux"}
        assert pod["priorityClassName"] == "system-node-critical"
        assert {one["imagePullPolicy"] for one in containers(pod)} == {"IfNotPresent"}

    @pytest.mark.parametrize(("label", "selected"), [("off", 1), ("yes", 5)])
    def test_emergency_switch_stops_only_peerd(self, label: str, selected: int) -> None:
        pods = dict(pod_specs(render({"peerd": {"startupTaint": {"key": "new"}, "nodeSelector": {"peerd": label}}})))
        assert pods["peerd"]["nodeSelector"]["peerd"] == label
        assert sum("peerd" in pod["nodeSelector"] for pod in pods.values()) == selected

    def test_alert_has_the_key(self) -> None:
        values = {"startupTaint": {"key": "new"}, "metrics": {"prometheusRule": {"enabled": True}}}
        (group,) = only(render({"peerd": values}), "PrometheusRule", "peerd")["spec"]["groups"]
        (rule,) = (one for one in group["rules"] if one.get("alert") == "PeerdTaintBlocksPods")
        assert '{key="new"}' in rule["expr"]

    def test_command_of_safety_net(self, rendered: Rendered) -> None:
        first, loop = containers(dict(pod_specs(rendered("startup taint")))["peerd-taint"])
        assert first["command"] == loop["args"], "a pod is ready only after the command has worked"
        assert loop["command"][2].startswith("while sleep 60;"), "the manual promises five to six minutes"
        _, _, module, *arguments = first["command"]
        assert module == overdue.__name__
        assert overdue.main.make_context(module, arguments).params == {"key": "example.com/peerd", "seconds": 300}

    @pytest.mark.parametrize(
        ("seconds", "verbs"),
        [
            (300, {"peerd": {"get", "patch"}, "peerd-startup-taint": {"get", "list", "patch"}}),
            (0, {"peerd": {"get", "patch"}, "peerd-startup-taint": set()}),
        ],
    )
    def test_permissions(self, seconds: int, verbs: dict[str, set[str]]) -> None:
        documents = render({"peerd": {"startupTaint": {"key": "new", "timeoutSeconds": seconds}}})
        api = ApiServer()
        for document in documents:
            if document["kind"].startswith("ClusterRole"):
                api.store(document)
        for account, expected in verbs.items():
            user = f"system:serviceaccount:peerd-ns:{account}"
            tried = ("get", "list", "patch", "update", "delete")
            assert {verb for verb in tried if api.allows(user, verb, "", ("nodes", "", "node-1"))} == expected
        assert ("Deployment" in {one["kind"] for one in documents}) is bool(seconds)

    @pytest.mark.parametrize(("version", "has_policy"), [("1.29.9", False), ("1.30.1-gke.1", True)])
    def test_policy_where_kubernetes_has_them(self, version: str, has_policy: bool) -> None:
        """tests/kubernetes/test_taint.py checks what it allows."""
        documents = render(MATRIX["startup taint"], f"--kube-version={version}")
        assert ("ValidatingAdmissionPolicyBinding" in {one["kind"] for one in documents}) is has_policy


def scrape_address(endpoint: dict[str, Any], address: str) -> str:
    """The address at which Prometheus scrapes a pod without declared ports.

    Regular expressions in relabel_config match the whole value.
    """
    labels = {"__meta_kubernetes_pod_container_name": "peerd", "__meta_kubernetes_pod_ip": address}
    target = address
    for rule in endpoint["relabelings"]:
        (source,) = rule["sourceLabels"]
        match = re.fullmatch(rule["regex"], labels[source])
        if rule.get("action") == "keep":
            assert match
        elif match:
            assert rule["targetLabel"] == "__address__"
            target = match.expand(rule["replacement"].replace("$1", r"\1"))
    return target


class TestMonitoring:
    def test_monitors(self, rendered: Rendered) -> None:
        documents = rendered("all monitoring objects")
        (pod_endpoint,) = only(documents, "PodMonitor", "peerd")["spec"]["podMetricsEndpoints"]
        (endpoint,) = only(documents, "ServiceMonitor", "peerd")["spec"]["endpoints"]
        assert (pod_endpoint["path"], pod_endpoint["interval"]) == ("/metrics/prometheus", "30s")
        assert scrape_address(pod_endpoint, "10.0.0.7") == "10.0.0.7:5004"
        assert scrape_address(pod_endpoint, "fd00::7") == "[fd00::7]:5004"
        assert (endpoint["port"], endpoint["path"]) == ("metrics", "/metrics/prometheus")
        service = only(documents, "Service", "peerd-members")
        selector = only(documents, "ServiceMonitor", "peerd")["spec"]["selector"]["matchLabels"]
        assert selector.items() <= service["metadata"]["labels"].items()

    def test_pod_monitor_of_aks(self) -> None:
        documents = render(None, "--api-versions", "azmonitoring.coreos.com/v1")
        assert only(documents, "PodMonitor", "peerd")["apiVersion"] == "azmonitoring.coreos.com/v1"
        assert "PodMonitor" not in {one["kind"] for one in render()}
        off = {"peerd": {"metrics": {"prometheus": {"aksAutoDiscovery": False}}}}
        pod = peerd_of(render(off, "--api-versions", "azmonitoring.coreos.com/v1"))["spec"]["template"]
        assert "prometheus.io/scrape" not in pod["metadata"]["annotations"]

    def test_port_annotation(self, rendered: Rendered) -> None:
        pod = peerd_of(rendered("other ports, and metrics on loopback"))["spec"]["template"]
        assert pod["metadata"]["annotations"]["prometheus.io/port"] == "15004"

    def test_dashboard(self, rendered: Rendered) -> None:
        original = ROOT / "deploy" / "compose" / "grafana" / "dashboards" / "peerd.json"
        config_map = only(rendered("all monitoring objects"), "ConfigMap", "peerd-dashboard")
        assert config_map["data"]["peerd.json"] == original.read_text()
        assert json.loads(config_map["data"]["peerd.json"])["panels"]
        assert config_map["metadata"]["namespace"] == "monitoring"
        assert config_map["metadata"]["labels"]["grafana_dashboard"] == "1"

    def test_alerts(self, rendered: Rendered) -> None:
        original = ROOT / "deploy" / "prometheus" / "alerts.yaml"
        rule = only(rendered("all monitoring objects"), "PrometheusRule", "peerd")
        assert rule["spec"] == yaml_texts.parse(original.read_text())
        assert rule["metadata"]["labels"]["role"] == "alert-rules"
        assert "PrometheusRule" not in {one["kind"] for one in render()}

    def test_runbook_links(self) -> None:
        url = "https://git.example/alerts.md"
        objects = render({"peerd": {"metrics": {"prometheusRule": {"enabled": True, "runbookUrl": url}}}})
        (group,) = only(objects, "PrometheusRule", "peerd")["spec"]["groups"]
        links = {rule["alert"]: rule["annotations"]["runbook_url"] for rule in group["rules"] if "alert" in rule}
        assert links
        assert links == {name: f"{url}#{name.lower()}" for name in links}


class TestUninstall:
    def test_order_of_hooks(self, rendered: Rendered) -> None:
        hooks = [one for one in rendered("defaults") if is_hook(one)]
        assert {one["metadata"]["annotations"]["helm.sh/hook"] for one in hooks} == {"pre-delete"}
        assert [one["metadata"]["name"] for one in sorted(hooks, key=weight)] == [
            "peerd-uninstall-stop",
            "peerd-restore",
            "peerd-uninstall-wait",
        ], "other objects would remain after a failure and with --no-hooks"
        assert len({weight(one) for one in hooks}) == 3

    def test_argo_cd_does_not_wait_for_dead_nodes(self, rendered: Rendered) -> None:
        """It waits until each hook is healthy. Any other DaemonSet needs a pod on every node for that."""
        assert only(rendered("defaults"), "DaemonSet", "peerd-restore")["spec"]["updateStrategy"] == {
            "type": "OnDelete"
        }

    def test_only_the_helm_program_is_asked_to_print_logs(self, rendered: Rendered, tmp_path: Path) -> None:
        annotation = "helm.sh/hook-output-log-policy"
        assert annotation in only(rendered("defaults"), "Job", "peerd-uninstall-wait")["metadata"]["annotations"]
        # Helm as a library, as in Flux, has a version without a commit. No option of the program sets that.
        chart = shutil.copytree(CHART, tmp_path / "chart")
        (chart / "templates" / "as-library.yaml").write_text(
            '{{ $root := omit . "Capabilities" }}'
            '{{ $_ := set $root "Capabilities" (dict "HelmVersion" (dict "GitCommit" "")) }}'
            '{{ include "peerd.uninstallJob" (dict "root" $root "step" "flux" "weight" "0" "daemonSet" "a" "app" "a") }}'
        )
        assert annotation not in only(template(chart), "Job", "peerd-uninstall-flux")["metadata"]["annotations"]

    def test_script(self, rendered: Rendered) -> None:
        script = only(rendered("defaults"), "ConfigMap", "peerd-uninstaller")["data"]["uninstall.py"]
        assert script.strip() == (CHART / "files" / "uninstall.py").read_text().strip()

    def test_restore_uses_same_folders(self, rendered: Rendered) -> None:
        for values in ("defaults", "k3s", "talos"):
            documents = rendered(values)
            (restore, *_), pod = containers(pod_spec := restore_pod(documents)), serve_of(documents)
            options = environment(documents)
            given = [
                f"--{name}={options[variable]}" for name, variable in MIRROR_OPTIONS.items() if variable in options
            ]
            assert restore["command"] == [
                "peerd",
                "hosts",
                "restore",
                *given,
                "--snapshots",
                "--containerd-namespace=k8s.io",
            ]
            mounts = {mount["name"]: mount["mountPath"] for mount in restore["volumeMounts"]}
            assert mounts.items() <= {mount["name"]: mount["mountPath"] for mount in pod["volumeMounts"]}.items()
            assert {volumes(pod_spec)[name]["hostPath"]["path"] for name in mounts} == set(mounts.values())
            assert pod_spec["tolerations"] == peerd_of(documents)["spec"]["template"]["spec"]["tolerations"]

    @pytest.mark.parametrize(
        ("values", "taints", "is_possible"),
        [
            pytest.param("defaults", [], True, id="a node without taints"),
            pytest.param("defaults", [CONTROL_PLANE], True, id="the control plane"),
            pytest.param("defaults", [FULL], False, id="full"),
            pytest.param("defaults", [CORDONED], False, id="cordoned"),
            pytest.param("defaults", UNREACHABLE, False, id="unreachable"),
            pytest.param("defaults", NOT_READY, False, id="not ready"),
            pytest.param("defaults", [GPU, *UNREACHABLE], False, id="unreachable, with another taint"),
            pytest.param("customised pods", [GPU], True, id="where peerd may run"),
            pytest.param("customised pods", [CONTROL_PLANE], False, id="where peerd may not run"),
            pytest.param("customised pods", [GPU, *NOT_READY], False, id="not ready, where peerd may run"),
            pytest.param("cache deleted at uninstall", [GPU], False, id="where the Jobs may not run"),
            pytest.param("cache deleted at uninstall", [CONTROL_PLANE], True, id="where the Jobs may run"),
        ],
    )
    def test_jobs_run_only_on_ready_nodes(
        self, values: str, taints: list[Document], is_possible: bool, rendered: Rendered
    ) -> None:
        jobs = [one for one in rendered(values) if one["kind"] == "Job"]
        assert [can_be_scheduled(job["spec"]["template"]["spec"], taints) for job in jobs] == [is_possible, is_possible]

    @WITH_ALL_VALUES
    def test_deadline_of_jobs(self, values: str, rendered: Rendered) -> None:
        """Helm waits a minute longer than the Jobs, so they must end within this time."""
        for job in (one for one in rendered(values) if one["kind"] == "Job"):
            (command,) = (one["command"] for one in job["spec"]["template"]["spec"]["containers"])
            (seconds,) = (int(word.partition("=")[2]) for word in command if word.startswith("--seconds="))
            assert seconds < job["spec"]["activeDeadlineSeconds"] < seconds + 60

    @pytest.mark.parametrize("arguments", [(), ("--no-hooks",), ("--is-upgrade",)], ids=str)
    def test_rendered_files_do_not_uninstall(self, arguments: tuple[str, ...]) -> None:
        check = ["peerd-upgrade-check"] if "--is-upgrade" in arguments else []
        assert [name for name, _ in pod_specs(template(CHART, *arguments))] == ["peerd", *check]

    def test_hooks_can_be_disabled(self, rendered: Rendered) -> None:
        assert not [one for one in rendered("without uninstall hooks") if is_hook(one)]

    def test_cache_is_deleted_only_on_request(self, rendered: Rendered) -> None:
        init_containers = {}
        for values in ("defaults", "cache deleted at uninstall"):
            pod = only(rendered(values), "DaemonSet", "peerd-restore")["spec"]["template"]["spec"]
            init_containers[values] = [one["name"] for one in pod["initContainers"]]
        assert list(init_containers.values()) == [["restore"], ["restore", "delete-cache"]]
