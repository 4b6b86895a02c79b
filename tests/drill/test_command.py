"""`peerd drill` against real nodes. Its verdicts are compared with pulls on another node during an outage."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from app.drill.run import AT_ONCE, FAILURES_MAX
from tests.access.pulling import Pull
from tests.access.world import ALICE, BOB, Image, basic
from tests.drill.cluster import Cluster, name, running_cluster
from tests.drill.kubectl import Object, node, pod, printed, secret
from tests.support import made, oci
from tests.support.origin import always, file
from tests.upstream.conversation import response
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

ROTATED = basic("alice", "rotated")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running_cluster(tmp_path) as cluster:
        yield cluster


def login(authorization: str, called: str = "login") -> Object:
    return secret(called, "reg.test", authorization)


def obstacles(report: Any) -> dict[str, str | None]:
    return {one["name"]: one["images"][0]["obstacle"] for one in report["workloads"]}


def test_report_lists_what_needs_attention(cluster: Cluster) -> None:
    runs = {one: cluster.run(one, reader) for one, reader in {"safe": None, "single": ALICE, "revoked": BOB}.items()}
    assert Pull(cluster.drilling, "safe").image()
    cluster.push("lost")
    cluster.push("cloud", ALICE)
    del cluster.registry.rights[BOB]
    pods = [
        pod("safe", name("safe"), runs=runs["safe"]),
        pod("single", name("single"), "login", runs=runs["single"]),
        pod("revoked", name("revoked"), "old", runs=runs["revoked"]),
        pod("lost", name("lost")),
        pod("cloud", name("cloud")),
        pod("forgotten", name("cloud"), "absent"),
        pod("elsewhere", "other.test/app:v1"),
    ]
    ran = cluster.command(printed(node(), *pods) + printed(login(ALICE), login(BOB, "old")))
    assert (ran.returncode, ran.stderr.splitlines()[-1]) == (1, "Simulating the pulls: 7 of 7")
    assert ran.stdout == Path(__file__).with_name("report.txt").read_text()
    readers = {"safe": None, "single": ALICE, "revoked": BOB, "lost": None, "cloud": None}
    assert [one for one, reader in readers.items() if cluster.in_outage(one, reader)] == ["safe", "single"]


def test_rotated_secret_is_covered_without_following_the_moved_tag(cluster: Cluster) -> None:
    digest = cluster.run("app", ALICE)
    cluster.push("app", ROTATED, version=2)
    assert cluster.in_outage("app", ROTATED) is None
    before = len(cluster.registry.sent)
    objects = pod("web", name("app"), "login", runs=digest), pod("pending", name("app"), "login"), login(ROTATED)
    assert obstacles(cluster.drill(*objects, fetches=True)) == {"web": None, "pending": None}
    assert "/v2/app/manifests/v1" not in {one.target for one in cluster.registry.sent[before:]}
    assert cluster.in_outage("app", ROTATED) == Image.of("app 1")
    assert cluster.drilling.metric("peerd_stale_responses_total") == 0
    written = b""
    for path in filter(Path.is_file, cluster.folder.rglob("*")):
        with suppress(FileNotFoundError):  # The running nodes rename their temporary files.
            written += path.read_bytes()
    assert ROTATED.split()[1].encode() not in written
    assert b"rotated" not in written.replace(bytes(cluster.folder), b"")


def test_no_secret_is_in_a_debug_log_or_in_the_output(tmp_path: Path) -> None:
    """The password is as long as a cloud login's."""
    password = "s3cret" * 700
    valid, wrong = basic("alice", password), basic("bob", password)
    with running_cluster(tmp_path, "--log-level", "debug") as cluster:
        cluster.push("app", valid)
        pods = pod("valid", name("app"), "valid"), pod("wrong", name("app"), "wrong")
        ran = cluster.command(printed(node(), *pods, login(valid, "valid"), login(wrong, "wrong")), "--fetch")
    assert ran.stdout.startswith("1 of 2 workloads would start")
    written = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"/api/v1/drill/check" in written
    for text in ("s3cret", valid.split()[1][:40], wrong.split()[1][:40]):
        assert text.encode() not in written + (ran.stdout + ran.stderr).encode()


def test_verdict_is_about_the_newest_image_of_the_tag(cluster: Cluster) -> None:
    objects = pod("web", name("app"), "login", runs=cluster.run("app", ALICE)), login(ALICE)
    newer = cluster.push("app", ALICE, version=2)
    assert Pull(cluster.worker, "app", ALICE).get("manifests/v1") == newer.manifest
    assert obstacles(cluster.drill(*objects)) == {"web": "missing_layers"}
    assert cluster.in_outage("app", ALICE) is None
    report = cluster.drill(*objects, fetches=True)
    assert (obstacles(report), report["fetched_bytes"]) == ({"web": None}, len(newer.layer))
    assert cluster.in_outage("app", ALICE) == newer
    assert cluster.drill(*objects, fetches=True)["fetched_bytes"] == 0


def test_each_platform_needs_its_own_layers(cluster: Cluster) -> None:
    images = {one: cluster.push("app", version=number) for number, one in enumerate(("amd64", "arm64"))}
    entries = [
        oci.descriptor(oci.MANIFEST, image.manifest) | {"platform": {"os": "linux", "architecture": one}}
        for one, image in images.items()
    ]
    digest = made.digest_of(index := oci.document(oci.INDEX, manifests=entries))
    for reference in ("v1", digest):
        script = file(index, Content_Type=oci.INDEX, Docker_Content_Digest=digest)
        cluster.registry.origin.at(f"/v2/app/manifests/{reference}", script)
    assert all(Pull(cluster.worker, "app").get(path) for path in ("manifests/v1", *images["amd64"].by_digest))
    objects = [each for one in (*images, "s390x") for each in (node(one, one), pod(one, name("app"), nodeName=one))]
    assert obstacles(cluster.drill(*objects)) == {"amd64": None, "arm64": "missing_layers", "s390x": "no_platform"}
    assert obstacles(cluster.drill(*objects, fetches=True)) == {"amd64": None, "arm64": None, "s390x": "no_platform"}


@pytest.mark.parametrize("is_harbor", [False, True], ids=["the login fails", "the login gives an anonymous token"])
def test_secret_alone_revokes_it_in_all_repositories(cluster: Cluster, is_harbor: bool) -> None:
    repositories = ("one", "two", "three")
    for repository in repositories:
        cluster.run(repository, ALICE)
    cluster.run("other", BOB)
    # Only containerd and the keep list give lists the names of private images, so these were public at first.
    for repository in (*repositories, "other"):
        cluster.registry.public.add(repository)
        assert Pull(cluster.worker, repository).image()
        cluster.registry.public.remove(repository)
        assert Pull(cluster.worker, repository).image() is None
        assert Pull(cluster.worker, repository, BOB if repository == "other" else ALICE).image()
    cluster.registry.rights[ALICE] = set()
    if not is_harbor:
        del cluster.registry.rights[ALICE]
    denied_in = sorted(f"reg.test/{one}" for one in repositories) if is_harbor else ["reg.test"]
    assert cluster.drill(login(ALICE))["denied_secrets"] == [{"secret": "default/login", "denied_in": denied_in}]
    assert not any(cluster.in_outage(repository, ALICE) for repository in repositories)
    assert cluster.in_outage("other", BOB)


def test_secret_that_was_not_tried_is_not_called_valid(cluster: Cluster) -> None:
    digest = cluster.run("app", ALICE)  # No containerd has it, so no list has its name.
    del cluster.registry.rights[ALICE]
    assert "default/login was not tried" in cluster.command(printed(login(ALICE))).stdout
    assert cluster.in_outage("app", ALICE)
    report = cluster.drill(pod("web", name("app"), "login", runs=digest), login(ALICE), login(BOB, "unused"))
    assert report["remarks"] == []
    assert cluster.in_outage("app", ALICE) is None


def test_registry_gets_few_requests(cluster: Cluster) -> None:
    runs = {f"app{number}": cluster.run(f"app{number}", ALICE) for number in range(20)}
    pods = [pod(f"{one}-{copy}", name(one), "login", runs=runs[one]) for one in runs for copy in range(3)]
    origin = cluster.registry.origin

    before = cluster.requests()
    assert set(obstacles(cluster.drill(*pods, login(ALICE))).values()) == {None}
    assert cluster.requests() - before <= 3 * len(runs), "a challenge, a login and a HEAD request"

    cluster.drill(*pods, login(wrong := basic("alice", "wrong")))
    assert [one.authorization for one in origin.asked_for("/token")].count(wrong) == 2

    origin.at("/token", always(response(429)))
    before = len(origin.asked_for("/token"))
    report = cluster.drill(*pods, login(ALICE))
    scopes = {one.target for one in origin.asked_for("/token")[before:]}
    assert 1 <= len(scopes) < FAILURES_MAX + AT_ONCE
    assert set(obstacles(report).values()) == {None}
    assert report["remarks"][0].startswith("20 of the checks at reg.test got no usable response")


def test_node_credential_covers_a_pod_without_a_secret(tmp_path: Path) -> None:
    auths = write_auths(tmp_path, {"reg.test": {"auth": BOB.removeprefix("Basic ")}})
    with running_cluster(tmp_path, "--registry-auth", str(auths)) as cluster:
        image = cluster.push("app", BOB)
        assert obstacles(cluster.drill(pod("web", name("app")), fetches=True)) == {"web": None}
        assert cluster.in_outage("app") == image


def test_rejected_password_is_not_tried_again_while_the_node_credential_works(tmp_path: Path) -> None:
    auths = write_auths(tmp_path, {"reg.test": {"auth": BOB.removeprefix("Basic ")}})
    with running_cluster(tmp_path, "--registry-auth", str(auths)) as cluster:
        images = {f"app{number}": cluster.push(f"app{number}", BOB) for number in range(6)}
        pods = [pod(one, name(one), "login") for one in images]
        report = cluster.drill(*pods, login(wrong := basic("alice", "wrong")), fetches=True)
        assert [one.authorization for one in cluster.registry.origin.asked_for("/token")].count(wrong) <= 3
        assert set(obstacles(report).values()) == {None}
        assert report["denied_secrets"] == [{"secret": "default/login", "denied_in": ["reg.test"]}]


@pytest.mark.parametrize(
    ("hosts", "consent", "by_tag", "by_digest"),
    [
        ("_default", "auto", "not_listed", None),
        ("reg.test", "upstream", "strict_consent", "strict_consent"),
        ("reg.test", "cluster", None, None),
    ],
)
def test_options_of_the_nodes(
    tmp_path: Path, hosts: str, consent: str, by_tag: str | None, by_digest: str | None
) -> None:
    with running_cluster(tmp_path, "--consent", consent, hosts=hosts) as cluster:
        digest = cluster.run("app", ALICE)
        pods = pod("tag", name("app"), "login", runs=digest), pod("digest", f"reg.test/app@{digest}", "login")
        assert obstacles(cluster.drill(*pods, login(ALICE))) == {"tag": by_tag, "digest": by_digest}


def test_drill_needs_the_key_and_some_input(cluster: Cluster) -> None:
    ran = cluster.command(printed(node(), pod("web", name("app"), "login"), login(ALICE)), key="node-1")
    assert (ran.returncode, ran.stdout) == (1, "")
    assert "a drill needs proof of this node's key" in ran.stderr
    bodies = {
        "check": {"image": name("app"), "running": [], "platforms": [], "fetch": True},
        "simulation": {"image": name("app"), "platform": "linux/amd64"},
    }
    for path, body in bodies.items():
        assert (
            httpx.post(f"http://{cluster.drilling.netloc}/api/v1/drill/{path}", json=body, trust_env=False).status_code
            == 403
        )
    assert cluster.requests() == 0
    for given in ("", printed()):
        ran = cluster.command(given)
        assert (ran.returncode, "the input has no workload and no pull secret" in ran.stderr) == (2, True)
