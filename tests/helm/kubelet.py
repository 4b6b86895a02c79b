"""Runs the containers of the chart's pods like a kubelet.

Folders of the test replace the node's folders and the volumes.

Paths of mounts are not mounted, but replaced by those folders in commands and environment variables. Only
`/etc/containerd` is also mounted, because containerd's configuration contains paths in it. As in the chart, processes
have no capabilities. They run as root, which owns the folders.
"""

import base64
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.containerd.network import Host
from tests.helm.chart import Document, containers
from tests.support.commands import completed
from tests.support.forked import search_path
from tests.support.needs import UNPACKED
from tests.support.traces import discarding_changes

_PATH = f"/usr/sbin:/usr/bin:/sbin:/bin:{UNPACKED}"
_SECONDS = 60


@dataclass(frozen=True)
class Process:
    """The process of a container."""

    command: tuple[str, ...]
    environment: Mapping[str, str]
    security: Mapping[str, Any]
    containerd: Path
    """The folder that replaces the node's `/etc/containerd`."""

    @property
    def arguments(self) -> list[str]:
        """The command line of the container's process."""
        return self.command_line(*self.command)

    def command_line(self, *command: str) -> list[str]:
        """The command line for another command in the container, like `kubectl exec`."""
        pairs = [f"{name}={value}" for name, value in self.environment.items()]
        assert self.security["capabilities"] == {"drop": ["ALL"]}
        assert self.security["allowPrivilegeEscalation"] is False
        without_capabilities = ["setpriv", "--inh-caps=-all", "--bounding-set=-all", "--no-new-privs", "--"]
        with_containerd_folder = [
            *discarding_changes("/etc"),
            "sh",
            "-c",
            f'mkdir -p /etc/containerd && mount --bind {self.containerd} /etc/containerd && exec "$@"',
            "sh",
        ]
        return [
            *with_containerd_folder,
            *without_capabilities,
            "env",
            "--ignore-environment",
            f"PATH={search_path(_PATH)}",
            *pairs,
            *command,
        ]


class Node:
    """A node of a cluster with the objects `documents`.

    Args:
        root: the folder that replaces its file system.
        secrets: Secrets that users create before the installation, by name and key.
        config_maps: ConfigMaps that users create before the installation, by name and key.
        images: source trees of peerd, by image; other images contain this tree.
    """

    def __init__(
        self,
        name: str,
        address: str,
        root: Path,
        documents: Sequence[Document],
        *,
        secrets: Mapping[str, Mapping[str, bytes]] | None = None,
        config_maps: Mapping[str, Mapping[str, bytes]] | None = None,
        images: Mapping[str, Path] | None = None,
    ) -> None:
        self.name = name
        self._images = images or {}
        self.address = address
        self.root = root
        self._contents = {("secret", name): data for name, data in (secrets or {}).items()}
        self._contents |= {("configMap", name): data for name, data in (config_maps or {}).items()}
        for one in documents:
            if one["kind"] == "Secret":
                self._contents["secret", one["metadata"]["name"]] = {
                    key: base64.b64decode(value, validate=True) for key, value in one["data"].items()
                }
            if one["kind"] == "ConfigMap":
                self._contents["configMap", one["metadata"]["name"]] = {
                    key: value.encode() for key, value in one["data"].items()
                }

    def path(self, path: str) -> Path:
        """The file that replaces a file of the node."""
        return self.root / path.lstrip("/")

    def process(self, owner: Document, container_name: str) -> Process:
        """The process of a container of a DaemonSet or Job. Creates its volumes."""
        template = owner["spec"]["template"]
        (container,) = (one for one in containers(template["spec"]) if one["name"] == container_name)
        host_folders = {
            mount["mountPath"]: self._volume(owner, mount["name"]) for mount in container.get("volumeMounts", [])
        }
        tree = self._images.get(container["image"])
        environment = {"PYTHONPATH": str(tree)} if tree else {}
        for variable in container.get("env", []):
            value = variable.get("value", "")
            if "valueFrom" in variable:
                value = self._field(variable["valueFrom"]["fieldRef"]["fieldPath"])
            environment[variable["name"]] = _expand(value, environment)
        arguments = [_expand(word, environment) for word in (*container["command"], *container.get("args", []))]
        return Process(
            tuple(_map_paths(word, host_folders) for word in arguments),
            {name: _map_paths(value, host_folders) for name, value in environment.items()},
            container["securityContext"],
            self._folder("/etc/containerd"),
        )

    def prepare(
        self, owner: Document, host: Host | None = None
    ) -> Iterator[tuple[str, subprocess.CompletedProcess[str]]]:
        """Run the init containers in order. Yields the name and result of each."""
        for container in owner["spec"]["template"]["spec"].get("initContainers", []):
            arguments: list[str | Path] = [*self.process(owner, container["name"]).arguments]
            run = completed(host.command(*arguments) if host else arguments, timeout=_SECONDS)
            yield container["name"], run

    def _field(self, path: str) -> str:
        fields = {
            "spec.nodeName": self.name,
            "status.hostIP": self.address,
            "metadata.name": f"peerd-{self.name}",
            "metadata.uid": "0b7b1b9e-0000-4000-8000-000000000001",
            "metadata.namespace": "peerd-ns",
        }
        return fields[path]

    def _folder(self, path: str) -> Path:
        folder = self.path(path)
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def _volume(self, owner: Document, name: str) -> Path:
        (volume,) = (one for one in owner["spec"]["template"]["spec"]["volumes"] if one["name"] == name)
        if "hostPath" in volume:
            return self._folder(volume["hostPath"]["path"])
        folder = self.root / "pods" / owner["metadata"]["name"] / name
        folder.mkdir(parents=True, exist_ok=True)
        for kind, key in (("secret", "secretName"), ("configMap", "name")):
            if source := volume.get(kind):
                content = self._contents[kind, source[key]]
                items = source.get("items") or [{"key": key, "path": key} for key in content]
                for item in items:
                    (folder / item["path"]).write_bytes(content[item["key"]])
        return folder


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace `$(NAME)` by variables that were defined before (Kubernetes, "Dependent Environment Variables")."""
    return re.sub(r"\$\((\w+)\)", lambda match: environment.get(match[1], match[0]), text)


def _map_paths(text: str, host_folders: Mapping[str, Path]) -> str:
    """Replace paths of mounts by those of the folders. The longest matching path takes precedence."""
    if not host_folders:
        return text
    longest_first = "|".join(re.escape(path) for path in sorted(host_folders, key=len, reverse=True))
    return re.sub(rf"(?<![\w./-])({longest_first})(?=/|$)", lambda match: str(host_folders[match[1]]), text)
