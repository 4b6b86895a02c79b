"""The steps of `helm uninstall` that ask the API server; the chart's Jobs run them in the image of peerd.

    stop    delete a DaemonSet, and return when none of its pods is left
    wait    return when a DaemonSet has a ready pod on every node

Two kinds of nodes are named and skipped: those that are not ready, because the API server does not know the state of
their pods, and those under disk pressure that have not finished in a quarter of the time. After the timeout, it names
the remaining nodes and exits with 1.
"""

import argparse
import os
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from kubernetes import client, config
from urllib3.exceptions import HTTPError

_PAUSE_SECONDS = 2.0
_RESPONSE_SECONDS = 10.0
# Objects per response. Those of a thousand nodes would need more memory than the Job has.
_PAGE = 100


@dataclass(frozen=True)
class Pods:
    """A DaemonSet's pods, as the API server knows them."""

    namespace: str
    daemon_set: str
    app: str

    def stop(self) -> None:
        """Delete the DaemonSet, if it exists; Kubernetes then ends its pods."""
        try:
            client.AppsV1Api().delete_namespaced_daemon_set(
                self.daemon_set, self.namespace, propagation_policy="Background", _request_timeout=_RESPONSE_SECONDS
            )
        except client.ApiException as error:
            if error.status != 404:
                raise

    def left(self) -> set[str]:
        """Nodes that have one of its pods."""
        return {pod.spec.node_name for pod in self._pods() if pod.spec.node_name}

    def unready(self) -> set[str]:
        """Nodes whose pod is not ready, and the number of pods that do not exist yet."""
        status = (
            client.AppsV1Api()
            .read_namespaced_daemon_set(self.daemon_set, self.namespace, _request_timeout=_RESPONSE_SECONDS)
            .status
        )
        if not status.observed_generation:
            return {"(all: the DaemonSet is new)"}
        pods = self._pods()
        unready = {pod.spec.node_name or "(none yet)" for pod in pods if not _is_true("Ready", pod.status.conditions)}
        if (missing := status.desired_number_scheduled - len(pods)) > 0:
            unready.add(f"({missing} without a pod)")
        return unready

    def _pods(self) -> list[client.V1Pod]:
        list_pods = client.CoreV1Api().list_namespaced_pod
        return [*_all(partial(list_pods, self.namespace, label_selector=f"app={self.app}"))]


def _all(list_some: Callable[..., Any]) -> Iterator[Any]:
    """All items of a list, requested page by page."""
    following = None
    while True:
        page = list_some(limit=_PAGE, _continue=following, _request_timeout=_RESPONSE_SECONDS)
        yield from page.items
        following = page.metadata.var_continue
        if not following:
            return


def _is_true(kind: str, conditions: list[Any] | None) -> bool:
    return any(condition.type == kind and condition.status == "True" for condition in conditions or [])


def _unhealthy(*, with_full: bool) -> dict[str, str]:
    """What is wrong with nodes that may never finish. A full one may lack room for the image, a sandbox or a file."""
    found: dict[str, str] = {}
    for node in _all(client.CoreV1Api().list_node):
        if not _is_true("Ready", node.status.conditions):
            found[node.metadata.name] = "it is not ready"
        elif with_full and _is_true("DiskPressure", node.status.conditions):
            found[node.metadata.name] = "its disk is full"
    return found


def _until_none(waited_for: Callable[[], set[str]], what: str, advice: str, *, seconds: float) -> int:
    """Wait until only unhealthy nodes are left; returns the exit code."""
    began = time.monotonic()
    said: set[str] | None = None
    while True:
        try:
            nodes, unhealthy = waited_for(), _unhealthy(with_full=time.monotonic() - began >= seconds / 4)
        except (client.ApiException, HTTPError) as error:
            _say(f"the API server: {error}; trying again")
        else:
            if said != nodes - unhealthy.keys():
                said = nodes - unhealthy.keys()
                _say(f"{what}: {_names(said)}")
            if not said:
                for node in sorted(nodes):
                    _say(f"skipped {node}, because {unhealthy[node]}: {advice}")
                return 0
        if time.monotonic() - began > seconds:
            _say(f"after {seconds:.0f} s, {what}: {_names(said) if said else 'unknown'}")
            return 1
        time.sleep(_PAUSE_SECONDS)


def _names(nodes: set[str]) -> str:
    return " ".join(sorted(nodes)) or "none"


def _say(line: str) -> None:
    sys.stderr.write(f"{line}\n")
    sys.stderr.flush()


def _connect() -> None:
    """Configure the client, without Python's strict checks, which refuse the CAs of older clusters."""
    # `load_config` would print a warning in a pod, which Helm shows.
    (config.load_kube_config if "KUBECONFIG" in os.environ else config.load_incluster_config)()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    api = client.ApiClient()
    api.rest_client.pool_manager.connection_pool_kw["ssl_context"] = context
    client.ApiClient.set_default(api)


def main() -> int:
    """Run one step; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("step", choices=["stop", "wait"])
    parser.add_argument("--namespace", required=True)
    parser.add_argument("--daemon-set", required=True)
    parser.add_argument("--app", required=True, help="the label `app` of its pods")
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--taint", help="the key of the startup taint, to warn about it")
    given = parser.parse_args()
    if given.taint:
        _say(
            f"WARNING: nothing will remove the taint {given.taint} any more, so no pod will start on a new node that "
            "has it. Take it out of your node pools, and see docs/emergencies.md#release-tainted-nodes"
        )
    _connect()
    pods = Pods(given.namespace, given.daemon_set, given.app)
    if given.step == "stop":
        pods.stop()
        return _until_none(
            pods.left, "nodes on which peerd still runs", "peerd may still run there", seconds=given.seconds
        )
    advice = "run `peerd hosts restore` there"
    return _until_none(pods.unready, "nodes whose files are not restored yet", advice, seconds=given.seconds)


if __name__ == "__main__":
    sys.exit(main())
