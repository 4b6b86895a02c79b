"""Kubernetes objects with the fields that a drill reads, and lists as kubectl prints them."""

import base64
import json
from typing import Any

Object = dict[str, Any]


def printed(*objects: Object) -> str:
    """As by `kubectl get --output json`, which puts `kind` after `items`."""
    return json.dumps({"apiVersion": "v1", "items": objects, "kind": "List", "metadata": {}}, indent=4) + "\n"


def node(name: str = "node-1", architecture: str = "amd64", system: str = "linux") -> Object:
    info = {"architecture": architecture, "operatingSystem": system}
    return {"kind": "Node", "metadata": {"name": name}, "status": {"nodeInfo": info}}


def pod(name: str, image: str, *secrets: str, runs: str | None = None, **spec: Any) -> Object:
    """A pod on node-1. `runs` is the digest in its status."""
    image_id = f"{image.rpartition(':')[0]}@{runs}" if runs else ""
    usual = {"containers": [{"name": "app", "image": image}], "imagePullSecrets": [{"name": one} for one in secrets]}
    return {
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "default"},
        "spec": usual | {"nodeName": "node-1"} | spec,
        "status": {"phase": "Running", "containerStatuses": [{"name": "app", "imageID": image_id}]},
    }


def owned(one: Object, kind: str, name: str, **labels: str) -> Object:
    """The same pod with a controller."""
    owners = [{"kind": kind, "name": name, "controller": True}]
    return one | {"metadata": one["metadata"] | {"ownerReferences": owners, "labels": labels}}


def secret(name: str, registry: str, authorization: str) -> Object:
    """A pull secret with the password in a `Basic` header."""
    return secret_with(name, ".dockerconfigjson", {"auths": {registry: {"auth": authorization.removeprefix("Basic ")}}})


def secret_with(name: str, key: str, content: object) -> Object:
    data = {key: base64.b64encode(json.dumps(content).encode()).decode()}
    metadata = {"name": name, "namespace": "default"}
    return {"kind": "Secret", "metadata": metadata, "type": f"kubernetes.io/{key.removeprefix('.')}", "data": data}
