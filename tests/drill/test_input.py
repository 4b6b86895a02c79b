"""What a drill finds in kubectl's output."""

import io
import json
import tracemalloc
from collections.abc import Iterator

import pytest

from app.content.digest import Digest
from app.content.reference import ImageReference
from app.drill import json_objects, workloads
from app.drill.json_objects import objects_in
from app.drill.workloads import Inventory, Workload, inventory_of
from app.errors import BadRequest
from app.upstream.auth.credentials import Credential
from tests.drill.kubectl import Object, node, owned, pod, printed, secret, secret_with

APP = "reg.test/team/app:v1"
DIGEST = Digest.of(b"app")
ALICE, BOB = Credential("alice", "s3cret"), Credential("bob", "other")
OBJECTS = node(), pod("web", APP, "login"), secret("login", "reg.test", ALICE.basic)


def stream_of(data: bytes) -> io.BufferedReader:
    return io.BufferedReader(io.BytesIO(data))


def read(text: str) -> Inventory:
    return inventory_of(objects_in(stream_of(text.encode())))


def pulls_in(*objects: Object) -> list[workloads.Pull]:
    return [pull for some in read(printed(*objects)).pulls.values() for pull in some]


@pytest.mark.parametrize("read_length", [1, 7, 1 << 18])
@pytest.mark.parametrize(
    "text",
    [
        pytest.param(printed(*OBJECTS), id="one list"),
        pytest.param("".join(map(printed, reversed(OBJECTS))), id="several lists"),
        pytest.param(printed() + printed(*OBJECTS) + '{"items": null, "count": 1234}', id="empty lists"),
        pytest.param("".join(map(json.dumps, OBJECTS)), id="single objects"),
        pytest.param(printed(*OBJECTS, {"kind": "Service"}).replace("\n", "\r\n"), id="another kind, from Windows"),
    ],
)
def test_forms_of_input(text: str, read_length: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_objects, "_READ_LENGTH", read_length)
    pull = workloads.Pull(ImageReference.parse(APP), "linux/amd64", (ALICE,), (), lacks_peerd=False)
    assert read(text).pulls == {Workload("default", "Pod", "web"): {pull: ("default/login",)}}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_files_that_windows_has_saved_and_joined(encoding: str) -> None:
    lists = (printed(one | {"remark": "?"}).replace("?", "Zoë").replace("\n", "\r\n") for one in OBJECTS)
    joined = b"".join(one.encode(encoding) for one in lists)
    assert inventory_of(objects_in(stream_of(joined))) == read(printed(*OBJECTS))


def test_no_beginning_of_a_list_passes_for_the_list() -> None:
    text = printed(*OBJECTS).rstrip()
    for length in range(1, len(text)):
        with pytest.raises(BadRequest, match="incomplete or invalid from line"):
            read(text[:length])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("apiVersion: v1\nitems: []\n", "invalid from line 1 on; expected the output of `kubectl get --output json`"),
        (printed() + "NAME READY\n", "invalid from line 7 on"),
        ('{"items": [' + "[" * 100_000, "invalid from line 1 on"),
        ('{"items": [{"metadata": {}}]}', "object 1 of the input is not as kubectl writes it: it has no kind"),
        (printed(node(), {"kind": "Pod", "metadata": {"name": "a"}}), "object 2 .* invalid Pod at 'spec'"),
        (printed(OBJECTS[2] | {"data": {".dockercfg": ["s3cret"]}}), "invalid Secret at 'data"),
        (printed(pod("web", APP)), "has pods but no nodes"),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_input_is_refused_without_a_quote(text: str, message: str) -> None:
    with pytest.raises(BadRequest, match=message) as error:
        read(text)
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize(
    ("module", "limit", "value", "message"),
    [
        (workloads, "PODS_MAX", 9, "more than 9 pods; run the drill for one namespace at a time"),
        (workloads, "PULLS_MAX", 9, "more than 9 images"),
        (workloads, "KEPT_LENGTH_MAX", 1000, "of names and pull secrets"),
        (json_objects, "OBJECT_LENGTH_MAX", 100, "is not valid JSON, or has more than"),
    ],
)
def test_large_input_is_refused(
    module: object, limit: str, value: int, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(json_objects, "_READ_LENGTH", 10)
    monkeypatch.setattr(module, limit, value)
    with pytest.raises(BadRequest, match=message):
        pulls_in(node(), *(pod(f"web-{number}", APP) for number in range(10)))


def test_list_is_not_held_in_memory() -> None:
    def replicas() -> Iterator[Object]:
        for number in range(1000):
            yield owned(pod(f"web-{number}", APP, unused="x" * 20_000), "DaemonSet", "web")

    stream = stream_of(printed(node(), *replicas()).encode())
    tracemalloc.start()
    try:
        assert len(inventory_of(objects_in(stream)).pulls) == 1
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("one", "workload"),
    [
        (owned(pod("a", APP), "ReplicaSet", "web-5d8f", **{"pod-template-hash": "5d8f"}), ("Deployment", "web")),
        (owned(pod("a", APP), "ReplicaSet", "web-5d8f"), ("ReplicaSet", "web-5d8f")),
        (owned(pod("a", APP), "Job", "backup-29123456") | {"status": {"phase": "Succeeded"}}, ("CronJob", "backup")),
        (owned(pod("a", APP), "Job", "migrate-2"), ("Job", "migrate-2")),
        (owned(pod("a", APP), "Job", "migrate-20260301"), ("Job", "migrate-20260301")),
        (owned(pod("a", APP), "Job", "migrate-1772366400"), ("Job", "migrate-1772366400")),
        (owned(pod("etcd-node-1", APP), "Node", "node-1"), ("StaticPod", "etcd")),
        (owned(pod("a", APP), "Job", "migrate-2") | {"status": {"phase": "Succeeded"}}, None),
        (owned(pod("a", APP), "DaemonSet", "peerd", app="peerd"), None),
        (owned(pod("a", APP), "ReplicaSet", "peerd-taint-5d8f", app="peerd-startup-taint"), None),
        (pod("local", APP, containers=[{"name": "app", "image": APP, "imagePullPolicy": "Never"}]), None),
        (pod("typo", "app::1"), None),
    ],
)
def test_workload_of_a_pod(one: Object, workload: tuple[str, str] | None) -> None:
    assert list(read(printed(node(), one)).pulls) == ([Workload("default", *workload)] if workload else [])


@pytest.mark.parametrize("order", [1, -1])
def test_cron_job_needs_only_the_image_of_its_newest_job(order: int) -> None:
    failed = owned(pod("a", "reg.test/retired:v0"), "Job", "backup-29000000") | {"status": {"phase": "Failed"}}
    newest = owned(pod("b", APP), "Job", "backup-29123456") | {"status": {"phase": "Succeeded"}}
    assert [str(one.image) for one in pulls_in(node(), *[failed, newest][::order])] == [APP]


def test_all_images_that_the_kubelet_pulls_count() -> None:
    init = [{"name": "a", "image": "busybox"}, {"name": "b", "image": "local:1", "imagePullPolicy": "Never"}]
    volumes = [{"name": "c", "image": {"reference": "reg.test/model:2"}}, {"name": "d", "emptyDir": {}}]
    debuggers = [{"name": "debugger", "image": "reg.test/shell:1"}]
    web = pod("web", APP, initContainers=init, volumes=volumes, ephemeralContainers=debuggers)
    images = [str(one.image) for one in pulls_in(node(), web)]
    assert images == ["docker.io/library/busybox:latest", APP, "reg.test/model:2"]


@pytest.mark.parametrize(
    ("places", "platforms"),
    [
        ([{"nodeName": "arm"}], ["linux/arm64"]),
        ([{"nodeName": "arm"}, {"nodeName": "node-1"}], ["linux/amd64", "linux/arm64"]),
        ([{"nodeName": "arm"}, {"nodeName": ""}], ["linux/arm64"]),
        ([{"nodeName": "deleted"}], ["linux/amd64", "linux/arm64"]),
        ([{"nodeName": "", "nodeSelector": {"kubernetes.io/arch": "arm64"}}], ["linux/arm64"]),
        ([{"nodeName": "windows"}], ["windows/amd64"]),
    ],
)
def test_platforms_of_a_workload(places: list[Object], platforms: list[str]) -> None:
    nodes = node(), node("arm", "arm64"), node("windows", system="windows")
    pods = (owned(pod("a", APP, **place), "StatefulSet", "db") for place in places)
    assert [one.platform for one in pulls_in(*nodes, *pods)] == platforms


@pytest.mark.parametrize(
    ("image_id", "running"),
    [
        (f"reg.test/team/app@{DIGEST}", {DIGEST}),
        (f"docker-pullable://reg.test/team/app@{DIGEST}", {DIGEST}),
        (f"reg.test/team/copy@{DIGEST}", None),
        (str(DIGEST), None),
    ],
)
def test_digest_that_runs(image_id: str, running: set[Digest] | None) -> None:
    one = pod("web", APP) | {"status": {"containerStatuses": [{"name": "app", "imageID": image_id}]}}
    assert read(printed(node(), one)).running.get(ImageReference.parse(APP)) == running


PAIR = {"username": "alice", "password": "s3cret"}


@pytest.mark.parametrize(
    ("key", "content", "image", "credentials"),
    [
        (".dockerconfigjson", {"auths": {"reg.test": PAIR}}, APP, (ALICE,)),
        (".dockercfg", {"https://reg.test/v1/": {"auth": ALICE.basic.split()[1]}}, APP, (ALICE,)),
        (".dockerconfigjson", {"auths": {"https://index.docker.io/v1/": PAIR}}, "nginx", (ALICE,)),
        (".dockerconfigjson", {"Auths": {"*.test": PAIR | {"auth": BOB.basic.split()[1]}}}, APP, (BOB,)),
        (".dockerconfigjson", {"auths": {"reg.test/other": PAIR, "other.test": PAIR}}, APP, ()),
        (".dockerconfigjson", {"auths": {"reg.test": None}}, APP, ()),
        (".dockerconfigjson", [], APP, ()),
    ],
)
def test_credentials_of_a_secret(key: str, content: object, image: str, credentials: tuple[Credential, ...]) -> None:
    (pull,) = pulls_in(node(), pod("web", image, "login"), secret_with("login", key, content))
    assert (pull.credentials, pull.absent_secrets) == (credentials, ())


def test_pod_has_only_its_own_secrets_of_its_own_namespace() -> None:
    foreign = OBJECTS[2] | {"metadata": {"name": "login", "namespace": "other"}}
    (pull,) = pulls_in(node(), pod("web", APP, "login"), foreign, secret("unused", "reg.test", BOB.basic))
    assert (pull.credentials, pull.absent_secrets) == ((), ("default/login",))


@pytest.mark.parametrize("wrong_type", ["Opaque", "kubernetes.io/dockercfg"])
def test_secret_of_the_wrong_type_is_ignored_as_by_the_kubelet(wrong_type: str) -> None:
    (pull,) = pulls_in(*OBJECTS[:2], OBJECTS[2] | {"type": wrong_type})
    assert pull.credentials == ()
