"""Finds the workloads among Kubernetes objects, and the pulls that each of them needs on a new node. No I/O.

A workload is the controller of some pods, such as a Deployment, or a pod without a controller.
"""

import re
from base64 import b64decode
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from app.content.digest import Digest
from app.content.json_text import parsed, validated
from app.content.reference import ImageReference
from app.drill.kubernetes_objects import Node, Pod, Secret
from app.errors import BadRequest
from app.upstream.auth.credentials import Credential
from app.upstream.auth.provider_protocol import in_keyring

PODS_MAX = 20_000
PULLS_MAX = 40_000
KEPT_LENGTH_MAX = 32 << 20
"""Limits for the pods of one drill, for the pulls of all workloads, and for the characters of all names and secrets.
They keep the command within the memory limit of peerd's pod."""

_CRON_JOB = re.compile(r"(?P<name>.+)-(?P<minute>(?:2[6-9]|[3-9]\d)\d{6})")
"""The name of a CronJob's Job ends with its scheduled time, in minutes since 1970.

That number has been above 26,000,000 since 2019, so a Job that is named after a date, such as 20260301, does not match.
"""

_OWN_APPS = ("peerd", "peerd-startup-taint")
"""The `app` labels of the chart's pods. They run peerd's image, which a new node must already have."""

_ARCHITECTURE = "kubernetes.io/arch"

Keyring = tuple[tuple[str, Credential], ...]
"""The credentials of a pull secret, each with the pattern of the images to which it applies."""


@dataclass(frozen=True, slots=True)
class Pull:
    """A pull that a workload needs.

    Attributes:
        platform: such as `linux/amd64`.
        credentials: those that the kubelet would try for the image, in order.
        absent_secrets: the names of the pod's pull secrets that are not in the input.
        lacks_peerd: whether one of the workload's pods is on a node without a peerd pod, such as a Fargate node.
    """

    image: ImageReference
    platform: str
    credentials: tuple[Credential, ...]
    absent_secrets: tuple[str, ...]
    lacks_peerd: bool


@dataclass(frozen=True, slots=True, order=True)
class Workload:
    """The name of a workload."""

    namespace: str
    kind: str
    name: str


@dataclass(frozen=True, slots=True)
class Inventory:
    """All that a drill needs to know about a cluster.

    Attributes:
        pulls: for each workload, its pulls, each with the names of the Secrets that have its credentials.
        running: the digests that pods run under each image name.
        secrets: the pull secrets by `namespace/name`, also those that no pod uses.
    """

    pulls: Mapping[Workload, Mapping[Pull, tuple[str, ...]]]
    running: Mapping[ImageReference, set[Digest]]
    secrets: Mapping[str, Keyring]


def inventory_of(objects: Iterable[Any]) -> Inventory:
    """Return the inventory of some nodes, pods and Secrets in any order. Objects of other kinds are ignored.

    Raises BadRequest if an object is invalid, or there are too many.
    """
    collector = _Collector()
    for number, one in enumerate(objects, 1):
        try:
            collector.add(one)
        except ValueError as error:
            raise BadRequest(f"object {number} of the input is not as kubectl writes it: {error}") from None
    return collector.inventory()


@dataclass(frozen=True, slots=True)
class _Template:
    """What the pods of one revision of a workload have in common.

    Attributes:
        architecture: from the node selector.
        minute: when a CronJob has scheduled the pods, and 0 for other workloads.
    """

    workload: Workload
    images: tuple[ImageReference, ...]
    secrets: tuple[str, ...]
    architecture: str | None
    minute: int


class _Collector:
    """Collects objects, of which it retains only a few names."""

    def __init__(self) -> None:
        self._platforms: dict[str, str] = {}
        self._nodes_of: defaultdict[_Template, set[str]] = defaultdict(set)
        self._running: defaultdict[ImageReference, set[Digest]] = defaultdict(set)
        self._secrets: dict[str, Keyring] = {}
        self._with_peerd: set[str] = set()
        self._pods = 0
        self._kept_length = 0

    def add(self, fields: Any) -> None:
        match fields:
            case {"kind": "Pod"}:
                self._add_pod(validated(Pod, fields))
            case {"kind": "Node"}:
                self._add_node(validated(Node, fields))
            case {"kind": "Secret"}:
                self._add_secret(validated(Secret, fields))
            case {"kind": str()}:
                pass
            case _:
                raise ValueError("it has no kind")

    def inventory(self) -> Inventory:
        if self._nodes_of and not self._platforms:
            raise BadRequest("the input has pods but no nodes, so their platforms are unknown; get nodes,pods")
        pulls: defaultdict[Workload, dict[Pull, tuple[str, ...]]] = defaultdict(dict)
        in_cluster, count = sorted(set(self._platforms.values())), 0
        # The input of one namespace has no peerd pods, and then does not show where peerd runs.
        without_peerd = self._platforms.keys() - self._with_peerd if self._with_peerd else set()
        for template, nodes in self._current_templates():
            of_pods = sorted({self._platforms[node] for node in nodes if node in self._platforms})
            lacking = {self._platforms[node] for node in nodes & without_peerd}
            pulls[template.workload] |= self._pulls(template, of_pods or _possible(template, in_cluster), lacking)
            count += len(template.images) * len(of_pods or in_cluster)
            _limit(count, PULLS_MAX, f"{PULLS_MAX:,} images in its workloads")
        return Inventory(pulls, self._running, self._secrets)

    def _current_templates(self) -> Iterator[tuple[_Template, set[str]]]:
        """Return the templates with their nodes, but not a CronJob's earlier Jobs, whose images may be out of use."""
        newest = {one.workload: one.minute for one in sorted(self._nodes_of, key=lambda one: one.minute)}
        return ((one, nodes) for one, nodes in self._nodes_of.items() if one.minute == newest[one.workload])

    def _pulls(
        self, template: _Template, platforms: Iterable[str], lacking: Container[str]
    ) -> Iterator[tuple[Pull, tuple[str, ...]]]:
        """Yield a template's pulls. `lacking` has the platforms on which a pod's node has no peerd."""
        present = {name: self._secrets[name] for name in template.secrets if name in self._secrets}
        absent = tuple(name for name in template.secrets if name not in present)
        for image in template.images:
            credentials = credentials_for(image, (entry for keyring in present.values() for entry in keyring))
            names = tuple(name for name, keyring in present.items() if credentials_for(image, keyring))
            yield from (
                (Pull(image, platform, credentials, absent, platform in lacking), names) for platform in platforms
            )

    def _add_node(self, node: Node) -> None:
        if (info := node.status.node_info).architecture:  # A node has none until its kubelet has reported.
            self._platforms[node.metadata.name] = f"{info.operating_system or 'linux'}/{info.architecture}"
            self._retain(node.metadata.name)

    def _add_secret(self, secret: Secret) -> None:
        if (keyring := _keyring(secret)) is not None:
            self._secrets[name := f"{secret.metadata.namespace}/{secret.metadata.name}"] = keyring
            self._retain(name, *(f"{key}{one.username}{one.password}" for key, one in keyring))

    def _add_pod(self, pod: Pod) -> None:
        self._pods += 1
        _limit(self._pods, PODS_MAX, f"{PODS_MAX:,} pods")
        workload, spec = _workload(pod), pod.spec
        has_ended = pod.status.phase in ("Succeeded", "Failed") and workload.kind != "CronJob"
        if workload.kind == "DaemonSet" and pod.metadata.labels.get("app") == "peerd":  # Any tenant can label a pod.
            self._with_peerd.add(spec.node_name)
            self._retain(spec.node_name)
        if has_ended or pod.metadata.labels.get("app") in _OWN_APPS:
            return
        images = []
        for text, policy, image_id in _named_images(pod):
            if (image := _image(text)) is None:
                return  # This pod cannot start, whatever the registry does.
            if policy != "Never":
                images.append(image)
                self._add_running(image, _image(image_id.rpartition("://")[2]))
        if not images:
            return
        secrets = tuple(f"{workload.namespace}/{one.name}" for one in spec.image_pull_secrets if one.name)
        template = _Template(workload, tuple(images), secrets, spec.node_selector.get(_ARCHITECTURE), _minute(pod))
        if template not in self._nodes_of:
            self._retain(repr(workload), *map(str, images), *secrets, template.architecture or "")
        self._nodes_of[template].add(spec.node_name)
        self._retain(spec.node_name)

    def _add_running(self, image: ImageReference, running: ImageReference | None) -> None:
        """Note the digest in a container's status. It may be that of the same image in another repository."""
        if running is None or running.digest is None or image.digest is not None:
            return
        is_same = (running.registry, running.repository) == (image.registry, image.repository)
        if is_same and running.digest not in self._running[image]:
            self._running[image].add(running.digest)
            self._retain(str(running))

    def _retain(self, *texts: str) -> None:
        self._kept_length += sum(len(text) + 100 for text in texts)  # Each has a Python object around it.
        _limit(self._kept_length, KEPT_LENGTH_MAX, f"{KEPT_LENGTH_MAX >> 20} MiB of names and pull secrets")


def credentials_for(image: ImageReference, keyring: Iterable[tuple[str, Credential]]) -> tuple[Credential, ...]:
    """Return the credentials that the kubelet would try for an image, in order."""
    return in_keyring(f"{image.registry}/{image.repository}", keyring)


def _limit(count: int, count_max: int, what: str) -> None:
    if count > count_max:
        raise BadRequest(f"the input has more than {what}; run the drill for one namespace at a time")


def _possible(template: _Template, in_cluster: list[str]) -> list[str]:
    """Return the platforms of a workload whose pods have no node."""
    if template.architecture is not None and template.architecture.isalnum():
        return [f"linux/{template.architecture}"]
    return [one for one in in_cluster if one.startswith("linux/")] or in_cluster


def _workload(pod: Pod) -> Workload:
    """Return a pod's workload. The names of a Deployment and a CronJob follow from those of what they create."""
    metadata = pod.metadata
    named = partial(Workload, metadata.namespace)
    owner = next((one for one in metadata.owner_references if one.controller), None)
    if owner is None:
        return named("Pod", metadata.name)
    if owner.kind == "Node":  # The kubelet appends its node's name.
        return named("StaticPod", metadata.name.removesuffix(f"-{owner.name}"))
    revision = f"-{metadata.labels.get('pod-template-hash')}"
    if owner.kind == "ReplicaSet" and owner.name.endswith(revision):
        return named("Deployment", owner.name.removesuffix(revision))
    if owner.kind == "Job" and (match := _CRON_JOB.fullmatch(owner.name)):
        return named("CronJob", match["name"])
    return named(owner.kind, owner.name)


def _minute(pod: Pod) -> int:
    """Return the minute for which a CronJob has scheduled a pod, or 0 for any other pod."""
    jobs = (_CRON_JOB.fullmatch(one.name) for one in pod.metadata.owner_references if one.kind == "Job")
    return max((int(job["minute"]) for job in jobs if job), default=0)


def _named_images(pod: Pod) -> Iterator[tuple[str, str, str]]:
    """Yield each image of a pod as it is written, with its pull policy and the image ID in the pod's status."""
    ids = {one.name: one.image_id for one in (*pod.status.init_container_statuses, *pod.status.container_statuses)}
    for container in (*pod.spec.init_containers, *pod.spec.containers):
        yield container.image, container.image_pull_policy, ids.get(container.name, "")
    for volume in pod.spec.volumes:
        if volume.image is not None:
            yield volume.image.reference, volume.image.pull_policy, ""


def _image(text: str) -> ImageReference | None:
    try:
        return ImageReference.parse(text)
    except BadRequest:
        return None


def _keyring(secret: Secret) -> Keyring | None:
    """Return the credentials of a pull secret, or None for any other Secret. The kubelet ignores an invalid one too."""
    try:
        match secret.type, secret.data:
            case "kubernetes.io/dockerconfigjson", {".dockerconfigjson": encoded}:
                entries = _fields(parsed(b64decode(encoded))).get("auths")
            case "kubernetes.io/dockercfg", {".dockercfg": encoded}:
                entries = parsed(b64decode(encoded))
            case _:
                return None
    except ValueError:
        return ()
    found = ((key, _credential(_fields(one))) for key, one in entries.items()) if isinstance(entries, dict) else ()
    return tuple((key, credential) for key, credential in found if credential is not None)


def _credential(entry: Mapping[str, object]) -> Credential | None:
    match entry:
        case {"auth": str(auth)} if auth:
            return Credential.from_basic(f"Basic {auth}")
        case {"username": str(username), "password": str(password)}:
            return Credential(*(one.encode(errors="replace").decode() for one in (username, password)))
    return None


def _fields(value: object) -> dict[str, object]:
    """Return the fields of a JSON object by their names in lower case, because Go ignores the case."""
    return {name.lower(): one for name, one in value.items()} if isinstance(value, dict) else {}
