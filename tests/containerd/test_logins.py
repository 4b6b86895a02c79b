"""containerd logs in at a node with the pod's credential. Each pull has the same result as without peerd."""

import json
import math
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from app.containerd.mirrors.hosts_toml import Mirror, install
from tests.access.world import basic
from tests.containerd.daemon import Containerd
from tests.containerd.releases import with_each_release
from tests.support.fake_registry import FakeRegistry
from tests.support.nodes import Node, running_alone
from tests.support.oci import OciImage, build_image
from tests.support.origin import Origin, always
from tests.upstream.certificates import Authority
from tests.upstream.conversation import response

pytestmark = [pytest.mark.system, with_each_release]

USERS = {"pod": "secret", "another-pod": "another"}


def registry_at(origin: Origin) -> FakeRegistry:
    return FakeRegistry(origin, rights={basic(*user): set() for user in USERS.items()}, offers_password=True)


def push(registry: FakeRegistry, repository: str, image: OciImage) -> None:
    """Add an image that all USERS may pull."""
    # Not the index, because containerd 2 would also request the other platform's manifest, which does not exist.
    registry.push(repository, replace(image, target=image.manifest))
    for repositories in registry.rights.values():
        repositories.add(repository)


def asked_by_containerd(registry: FakeRegistry, repository: str) -> list[str]:
    """containerd's requests for manifests and blobs of a repository."""
    paths = [path for path in registry.origin.paths if path.startswith(f"/v2/{repository}/")]
    return [
        f"{asked.method} {path}"
        for path in paths
        for asked in registry.origin.asked_for(path)
        if asked.headers["user-agent"].startswith("containerd/")
    ]


def sent_paths(registry: FakeRegistry) -> list[str]:
    """Those of the successful requests, except the requests for one byte, with which a node checks access."""
    return [one.target for one in registry.sent if one.count != 1]


@pytest.fixture(scope="module")
def registry(origin: Origin) -> FakeRegistry:
    return registry_at(origin)


@pytest.fixture(scope="module")
def proxy() -> Iterator[FakeRegistry]:
    """The registry that the node uses instead of proxied.test."""
    with Origin.running() as origin:
        yield registry_at(origin)


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], origin: Origin, proxy: FakeRegistry) -> Iterator[Node]:
    proxy_url = proxy.origin.url.replace("127.0.0.1", "localhost")
    options = "--registry", f"tokens.test={origin.url}", "--registry", f"proxied.test={proxy_url}"
    with running_alone(new_folder(), *options, "--manual-hosts", origin.url) as node:
        yield node


@dataclass(frozen=True)
class Puller:
    """Pulls with containerd, with or without the node as a mirror."""

    containerd: Containerd
    folder: Path
    registry: FakeRegistry
    node: Node

    def pull(
        self, repository: str, user: str | None, *, mirrored: bool = True, name: str = "tokens.test"
    ) -> subprocess.CompletedProcess[str]:
        folder = self.folder / str(mirrored) / name
        folder.mkdir(parents=True, exist_ok=True)
        server, mirror = self.registry.origin.url, f'[host."http://{self.node.netloc}"]\n' if mirrored else ""
        (folder / "hosts.toml").write_text(f'server = "{server}"\n{mirror}[host."{server}"]\n')
        self.containerd.remove_images()
        login = () if user is None else ("--user", f"{user}:{USERS.get(user, 'wrong')}")
        image = f"{name}/{repository}:v1"
        return self.containerd.ctr("images", "pull", "--hosts-dir", folder.parent, *login, image, check=False)

    def must_pull(self, image: OciImage, repository: str, user: str | None, *, name: str = "tokens.test") -> None:
        pulled = self.pull(repository, user, name=name)
        assert pulled.returncode == 0, pulled.stderr
        assert {str(digest) for digest in image.blobs if digest != image.target} <= self.containerd.blobs()


@pytest.fixture
def puller(running_containerd: Containerd, tmp_path: Path, registry: FakeRegistry, node: Node) -> Puller:
    return Puller(running_containerd, tmp_path, registry, node)


def publish(puller: Puller, name: str, *, public: bool = False) -> tuple[str, OciImage]:
    """Publish a separate image for each test and release."""
    repository = f"{name}/containerd{puller.containerd.programs.release.major}"
    image = build_image(seed=repository, layers=2, layer_size=100_000)
    push(puller.registry, repository, image)
    if public:
        puller.registry.public.add(repository)
    return repository, image


def test_private_image_through_node(puller: Puller) -> None:
    repository, image = publish(puller, "private")
    for user in ("pod", "another-pod"):
        puller.must_pull(image, repository, user)
        assert asked_by_containerd(puller.registry, repository) == []
    asked = puller.registry.origin.asked_for("/token")
    assert "peerd" in {one.headers["user-agent"] for one in asked if one.authorization}, "peerd logs in for the pod"
    sent = [path for path in sent_paths(puller.registry) if path.startswith(f"/v2/{repository}/blobs/")]
    assert len(sent) == len(image.layers) + 1, "the second pod gets its bytes from the cache"


def test_private_image_of_a_manual_host(puller: Puller) -> None:
    """Only `--manual-hosts` says that the registry of this name has no TLS, and that containerd may log in for it."""
    repository, image = publish(puller, "manual")
    puller.must_pull(image, repository, "pod", name=puller.registry.origin.netloc)
    assert asked_by_containerd(puller.registry, repository) == []


def test_replacing_registry_gets_no_secret_of_pod(puller: Puller, proxy: FakeRegistry) -> None:
    repository, image = publish(puller, "proxied")
    push(proxy, repository, image)
    puller.must_pull(image, repository, "pod", name="proxied.test")
    asked = proxy.origin.asked_for("/token")
    assert asked
    assert all(one.authorization is None and not one.body for one in asked)


@pytest.mark.parametrize("user", [None, "unknown"], ids=["no credential", "wrong credential"])
def test_pull_without_access_fails_as_without_peerd(puller: Puller, user: str | None) -> None:
    repository, image = publish(puller, f"refused-{user}".lower())
    assert puller.pull(repository, "pod").returncode == 0
    pulled, plain = puller.pull(repository, user), puller.pull(repository, user, mirrored=False)
    assert pulled.returncode == plain.returncode != 0
    assert not {str(digest) for digest in image.blobs} & puller.containerd.blobs()
    assert asked_by_containerd(puller.registry, repository), "containerd falls back to the registry"


def test_challenge_for_a_public_image_is_no_failure(puller: Puller) -> None:
    """The node cannot know beforehand that the pod has no secret."""
    repository, image = publish(puller, "public", public=True)
    node = puller.node
    warnings = node.program.logged("WARNING")
    with node.counting("peerd_request_duration_seconds_count", 1, code="401"):
        puller.must_pull(image, repository, None)
    assert asked_by_containerd(puller.registry, repository) == []
    pulls = json.loads(node.ask("/api/v1/pulls").body)["pulls"]
    assert [one.get("error") for one in pulls if repository in (one.get("image") or "")] == [None]
    assert "tokens.test" not in node.ask("/api/v1/findings").body.decode()
    assert node.program.logged("WARNING") == warnings


def test_each_pull_of_a_public_image_costs_one_token_and_one_request(puller: Puller) -> None:
    repository, image = publish(puller, "repeated", public=True)
    registry = puller.registry
    puller.must_pull(image, repository, None)
    tokens, sent = registry.token_count, len(sent_paths(registry))
    puller.must_pull(image, repository, None)
    assert (registry.token_count - tokens, sent_paths(registry)[sent:]) == (1, [f"/v2/{repository}/manifests/v1"])


def test_pull_fails_as_soon_as_its_image_is_private(puller: Puller) -> None:
    repository, image = publish(puller, "closed", public=True)
    puller.must_pull(image, repository, None)
    puller.registry.public.remove(repository)
    assert puller.pull(repository, None).returncode != 0


def test_tokens_expire_during_pull(puller: Puller) -> None:
    repository, image = publish(puller, "expiring")
    puller.registry.uses_per_token = 2
    try:
        puller.must_pull(image, repository, "pod")
    finally:
        puller.registry.uses_per_token = math.inf


def test_installed_file_reaches_a_token_server_with_an_own_ca_and_limits_failed_logins(
    running_containerd: Containerd, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "authority")
    with Origin.running(authority.server("localhost")) as origin:
        registry, name = registry_at(origin), origin.url.removeprefix("https://")
        push(registry, "team/app", build_image(seed="own CA", layers=1, layer_size=1000))
        file = tmp_path / "hosts" / name / "hosts.toml"
        file.parent.mkdir(parents=True)
        original = f'server = "{origin.url}"\nca = "{authority.ca}"\n[host]\n'

        def pull(text: str, password: str) -> tuple[bool, int]:
            """Whether a pull works, and how often containerd presents the password."""
            file.write_text(text)
            before, login = len(origin.asked_for("/token")), ("--user", f"pod:{password}")
            pulled = running_containerd.ctr(
                "images", "pull", "--hosts-dir", tmp_path / "hosts", *login, f"{name}/team/app:v1", check=False
            )
            logins = [one for one in origin.asked_for("/token")[before:] if one.authorization or one.body]
            return pulled.returncode == 0, len(logins)

        file.write_text(original)
        options = "--registry", f"{name}={origin.url}", "--hosts", name, "--hosts-dir", str(tmp_path / "hosts")
        with running_alone(tmp_path, *options):
            installed = file.read_text()
            running_containerd.remove_images()
            assert pull(installed, USERS["pod"])[0]
            assert asked_by_containerd(registry, "team/app") == []
            (_, direct), (is_pulled, through) = pull(original, "wrong"), pull(installed, "wrong")
            assert not is_pulled
            assert 0 < through <= 2 * direct


def test_password_reaches_no_token_server_that_only_a_mirror_would_trust(
    running_containerd: Containerd, tmp_path: Path
) -> None:
    authority, file = Authority(tmp_path / "authority"), tmp_path / "hosts" / "registry.test" / "hosts.toml"
    file.parent.mkdir(parents=True)
    with Origin.running(authority.server("localhost")) as tokens, Origin.running(refuses_tls=True) as origin:
        tokens.at("/token", always(response(401)))
        # It is the node, the mirror and the registry. All but the mirror name the token server.
        origin.at("/v2/app/manifests/v1", always(response(401, WWW_Authenticate=f'Bearer realm="{tokens.url}/token"')))
        registry = origin.url.replace("127.0.0.1", "localhost")
        mirror = f'[host."{origin.url}/cache"]\nskip_verify = true\nca = "{authority.ca}"\n'
        for root, is_trusted in (("", False), (f'ca = "{authority.ca}"\n', True)):
            file.write_text(install(root + mirror, Mirror(origin.url, registry, registry="registry.test")))
            options = "--hosts-dir", tmp_path / "hosts", "--user", "pod:secret"
            running_containerd.ctr("images", "pull", *options, "registry.test/app:v1", check=False)
            assert bool(tokens.asked_for("/token")) == is_trusted
