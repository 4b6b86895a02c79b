"""A real API server, with `kube-apiserver` and `etcd` from conda-forge.

The pod has the permissions in docs/chart.md.
"""

import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.kubernetes.account import Account, server_certificate
from tests.kubernetes.fake_server import NAMESPACE, TOKEN
from tests.support.conda_programs import conda_folder
from tests.support.ports import free_port, listens
from tests.support.program import running

ADMIN_TOKEN = "admin"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
PERMISSIONS = [
    {"apiGroups": [""], "resources": ["events"], "verbs": ["create", "patch"]},
    {"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]},
]
NODE_PERMISSIONS = [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "patch"]}]


class KubeApiserver:
    """A running API server. Its methods use an administrator's token."""

    def __init__(self, address: tuple[str, int], ca: bytes) -> None:
        self.address = address
        self.ca = ca
        self._tls = ssl.create_default_context(cadata=ca.decode())

    def account(self, folder: Path, token: str = TOKEN) -> Account:
        """The service account of a pod, in this folder."""
        return Account.at(folder, self.address, token=token, ca=self.ca, namespace=NAMESPACE)

    def add_pod(self, name: str) -> str:
        """Create a pod. Returns its uid."""
        spec = {"containers": [{"name": "peerd", "image": "peerd"}]}
        pod = self._request("POST", f"/api/v1/namespaces/{NAMESPACE}/pods", {"metadata": {"name": name}, "spec": spec})
        return str(pod["metadata"]["uid"])

    def add_node(self, name: str, labels: dict[str, str]) -> None:
        self._request("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})

    def set_taints(self, node: str, *keys: str) -> None:
        taints = [{"key": key, "effect": "NoSchedule"} for key in keys]
        self.patch_node(node, {"spec": {"taints": taints}})

    def taints(self, node: str) -> list[str]:
        """The keys of a node's taints."""
        return [taint["key"] for taint in self._request("GET", f"/api/v1/nodes/{node}")["spec"].get("taints", [])]

    def patch_node(self, node: str, patch: dict[str, Any], headers: dict[str, str] | None = None) -> None:
        """Send a merge patch. Raises HTTPError if it is refused."""
        headers = {"Content-Type": "application/merge-patch+json", **(headers or {})}
        self._request("PATCH", f"/api/v1/nodes/{node}", patch, headers)

    def create(self, document: dict[str, Any]) -> None:
        """Create an object that has no namespace."""
        plural = f"{document['kind'].lower()}s".replace("ys", "ies")
        self._request("POST", f"/apis/{document['apiVersion']}/{plural}", document)

    def delete_event(self, name: str) -> None:
        self._request("DELETE", f"/api/v1/namespaces/{NAMESPACE}/events/{name}")

    def change_event(self, name: str) -> None:
        path = f"/api/v1/namespaces/{NAMESPACE}/events/{name}"
        event = self._request("GET", path)
        event["metadata"]["labels"] = {"seen": "yes"}
        self._request("PUT", path, event)

    def events_of(self, pod: str) -> list[dict[str, Any]]:
        """The events of a pod, in the order of their last change."""
        path = f"/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=involvedObject.name={pod}"
        return sorted(self._request("GET", path)["items"], key=lambda one: int(one["metadata"]["resourceVersion"]))

    def create_permissions(self) -> None:
        """Create the pod's namespace and permissions."""
        self._request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        subjects = [{"kind": "User", "name": "peerd", "apiGroup": "rbac.authorization.k8s.io"}]
        for kind, namespace_path, rules in (
            ("Role", f"/namespaces/{NAMESPACE}", PERMISSIONS),
            ("ClusterRole", "", NODE_PERMISSIONS),
        ):
            metadata = {"name": "peerd"}
            self._request("POST", f"{RBAC}{namespace_path}/{kind.lower()}s", {"metadata": metadata, "rules": rules})
            reference = {"kind": kind, "name": "peerd", "apiGroup": "rbac.authorization.k8s.io"}
            binding = {"metadata": metadata, "subjects": subjects, "roleRef": reference}
            self._request("POST", f"{RBAC}{namespace_path}/{kind.lower()}bindings", binding)

    def _request(
        self, method: str, path: str, body: dict[str, Any] | None = None, headers: dict[str, str] | None = None
    ) -> dict[str, Any]:
        host, port = self.address
        request = urllib.request.Request(
            f"https://{host}:{port}{path}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": "application/json", **(headers or {})},
        )
        with urllib.request.urlopen(request, context=self._tls, timeout=30) as reply:
            document: dict[str, Any] = json.load(reply)
        return document

    def is_ready(self) -> bool:
        host, port = self.address
        try:
            request = urllib.request.Request(
                f"https://{host}:{port}/readyz", headers={"Authorization": f"Bearer {ADMIN_TOKEN}"}
            )
            with urllib.request.urlopen(request, context=self._tls, timeout=5) as reply:
                return reply.status == 200
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False


@contextmanager
def running_kube_apiserver(folder: Path) -> Iterator[KubeApiserver]:
    """Run an API server with its own etcd within this block."""
    certificate, key, ca = server_certificate(folder)
    (folder / "tokens.csv").write_text(f"{TOKEN},peerd,peerd\n{ADMIN_TOKEN},admin,admin,system:masters\n")
    host, etcd_port, etcd_peer_port, port = "127.0.0.1", *(free_port() for _ in range(3))
    etcd_url, etcd_peer_url = f"http://{host}:{etcd_port}", f"http://{host}:{etcd_peer_port}"
    etcd = [
        conda_folder("etcd") / "etcd",
        *("--data-dir", folder / "etcd"),
        *("--listen-client-urls", etcd_url, "--advertise-client-urls", etcd_url),
        *("--listen-peer-urls", etcd_peer_url, "--initial-advertise-peer-urls", etcd_peer_url),
        *("--initial-cluster", f"default={etcd_peer_url}"),
    ]
    server = [
        conda_folder("kubernetes-server") / "kube-apiserver",
        *("--etcd-servers", etcd_url),
        *("--bind-address", host, "--advertise-address", "198.18.0.1", "--secure-port", str(port)),
        *("--tls-cert-file", certificate, "--tls-private-key-file", key),
        *("--token-auth-file", folder / "tokens.csv", "--authorization-mode", "RBAC"),
        *("--service-account-issuer", f"https://{host}:{port}"),
        *("--service-account-key-file", certificate, "--service-account-signing-key-file", key),
        *("--service-cluster-ip-range", "198.19.0.0/24", "--disable-admission-plugins", "ServiceAccount"),
    ]
    api = KubeApiserver((host, port), ca)
    with (
        running("etcd", etcd, folder / "etcd.log", ready=lambda: listens(host, etcd_port), package="etcd-server"),
        running("kube-apiserver", server, folder / "api.log", ready=api.is_ready, package="kube-apiserver"),
    ):
        api.create_permissions()
        yield api
