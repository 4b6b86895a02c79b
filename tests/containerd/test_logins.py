"""containerd logs in at a node with the pod's credential. Each pull has the same result as without peerd."""

import base64
import itertools
import json
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from app.containerd.mirrors.hosts_toml import Mirror, install
from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.containerd.registry import tiny_registry
from tests.containerd.releases import with_each_release
from tests.support.nodes import Node, running_alone
from tests.support.oci import OciImage, build_image
from tests.support.origin import Origin, always, file
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, Wire, response

pytestmark = [pytest.mark.system, with_each_release]

USERS = {"pod": "secret", "another-pod": "another"}


@dataclass
class TokenRegistry:
    """A registry with a token server. A token expires after `uses` requests.

    `sent` lists the successful requests, except those for one byte, with which a node asks for consent.
    """

    origin: Origin
    sent: list[str] = field(default_factory=list)
    uses: dict[str, int] = field(default_factory=dict)
    serial_numbers: Iterator[int] = field(default_factory=itertools.count)

    def publish(self, repository: str, image: OciImage, *, public: bool = False, uses: int = 1000) -> None:
        def put(place: str, digest: Digest) -> None:
            headers = {"Content_Type": image.media_types[digest], "Docker_Content_Digest": str(digest)}
            send = file(image.blobs[digest], **headers)

            async def script(asked: Asked, wire: Wire) -> None:
                token = (asked.authorization or "").removeprefix("Bearer ")
                if token in self.uses and self.uses[token] < uses and (public or not token.startswith("anybodys")):
                    self.uses[token] += 1
                    if asked.headers.get("range") != "bytes=0-0":
                        self.sent.append(f"/v2/{repository}/{place}")
                    await send(asked, wire)
                    return
                challenge = (
                    f'Bearer realm="{self.origin.url}/token",service="tokens",scope="repository:{repository}:pull"'
                )
                error = ',error="invalid_token"' if token else ""
                refusal = response(401, WWW_Authenticate=challenge + error)
                # In a separate header, as from registries that also accept passwords.
                basic = b'\r\nWWW-Authenticate: Basic realm="accounts"\r\nWWW-Authenticate: '
                await wire.send(refusal.replace(b"\r\nWWW-Authenticate: ", basic, 1))

            self.origin.at(f"/v2/{repository}/{place}", script)

        # Not the index, because containerd 2 would also request the other platform's manifest, which does not exist.
        put("manifests/v1", image.manifest)
        put(f"manifests/{image.manifest}", image.manifest)
        for digest in (image.config, *image.layers):
            put(f"blobs/{digest}", digest)
        self.origin.at("/token", self._token)

    async def _token(self, asked: Asked, wire: Wire) -> None:
        form = {name: values[0] for name, values in parse_qs(asked.body.decode()).items()}
        user, password = form.get("username"), form.get("password")
        if asked.authorization is not None:
            pair = base64.b64decode(asked.authorization.removeprefix("Basic ")).decode()
            user, _, password = pair.partition(":")
        if user is not None and USERS.get(user) != password:
            await wire.send(response(401))
            return
        token = f"{user or 'anybodys'}-{next(self.serial_numbers)}"
        self.uses[token] = 0
        document = json.dumps({"token": token, "access_token": token, "expires_in": 300}).encode()
        await wire.send(response(200, document, Content_Type="application/json"))

    def asked(self, repository: str, agent: str) -> list[str]:
        """Requests for manifests and blobs of a repository by clients with this User-Agent."""
        scripts = [path for path in self.origin.paths if path.startswith(f"/v2/{repository}/")]
        return [
            f"{asked.method} {path}"
            for path in scripts
            for asked in self.origin.asked_for(path)
            if asked.headers["user-agent"].startswith(agent)
        ]


@pytest.fixture(scope="module")
def registry(origin: Origin) -> TokenRegistry:
    return TokenRegistry(origin)


@pytest.fixture(scope="module")
def proxy() -> Iterator[TokenRegistry]:
    """The registry that the node uses instead of proxied.test."""
    with Origin.running() as origin:
        yield TokenRegistry(origin)


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], origin: Origin, proxy: TokenRegistry) -> Iterator[Node]:
    proxy_url = proxy.origin.url.replace("127.0.0.1", "localhost")
    options = "--registry", f"tokens.test={origin.url}", "--registry", f"proxied.test={proxy_url}"
    with running_alone(new_folder(), *options, "--manual-hosts", origin.url) as node:
        yield node


@dataclass(frozen=True)
class Puller:
    """Pulls with containerd, with or without the node as a mirror."""

    containerd: Containerd
    folder: Path
    registry: TokenRegistry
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
def puller(running_containerd: Containerd, tmp_path: Path, registry: TokenRegistry, node: Node) -> Puller:
    return Puller(running_containerd, tmp_path, registry, node)


def publish(puller: Puller, name: str, **options: int) -> tuple[str, OciImage]:
    """Publish a separate image for each test and release."""
    repository = f"{name}/containerd{puller.containerd.programs.release.major}"
    image = build_image(seed=repository, layers=2, layer_size=100_000)
    puller.registry.publish(repository, image, **options)
    return repository, image


def test_private_image_through_node(puller: Puller) -> None:
    repository, image = publish(puller, "private")
    for user in ("pod", "another-pod"):
        puller.must_pull(image, repository, user)
        assert puller.registry.asked(repository, "containerd/") == []
    asked = puller.registry.origin.asked_for("/token")
    assert "peerd" in {one.headers["user-agent"] for one in asked if one.authorization}, "peerd logs in for the pod"
    sent = [path for path in puller.registry.sent if path.startswith(f"/v2/{repository}/blobs/")]
    assert len(sent) == len(image.layers) + 1, "the second pod gets its bytes from the cache"


def test_private_image_of_a_manual_host(puller: Puller) -> None:
    """Only `--manual-hosts` says that the registry of this name has no TLS, and that containerd may log in for it."""
    repository, image = publish(puller, "manual")
    puller.must_pull(image, repository, "pod", name=puller.registry.origin.netloc)
    assert puller.registry.asked(repository, "containerd/") == []


def test_replacing_registry_gets_no_secret_of_pod(puller: Puller, proxy: TokenRegistry) -> None:
    repository, image = publish(puller, "proxied")
    proxy.publish(repository, image)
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
    assert puller.registry.asked(repository, "containerd/"), "containerd falls back to the registry"


def test_challenge_for_a_public_image_is_no_failure(puller: Puller) -> None:
    """The node cannot know beforehand that the pod has no secret."""
    repository, image = publish(puller, "public", public=True)
    node = puller.node
    warnings = node.program.logged("WARNING")
    with node.counting("peerd_request_duration_seconds_count", 1, code="401"):
        puller.must_pull(image, repository, None)
    assert puller.registry.asked(repository, "containerd/") == []
    pulls = json.loads(node.ask("/api/v1/pulls").body)["pulls"]
    assert [one.get("error") for one in pulls if repository in (one.get("image") or "")] == [None]
    assert "tokens.test" not in node.ask("/api/v1/findings").body.decode()
    assert node.program.logged("WARNING") == warnings


def test_each_pull_of_a_public_image_costs_one_token_and_one_request(puller: Puller) -> None:
    repository, image = publish(puller, "repeated", public=True)
    registry = puller.registry
    puller.must_pull(image, repository, None)
    tokens, sent = len(registry.uses), len(registry.sent)
    puller.must_pull(image, repository, None)
    assert (len(registry.uses) - tokens, registry.sent[sent:]) == (1, [f"/v2/{repository}/manifests/v1"])


def test_pull_fails_as_soon_as_its_image_is_private(puller: Puller) -> None:
    repository, image = publish(puller, "closed", public=True)
    puller.must_pull(image, repository, None)
    puller.registry.publish(repository, image)
    assert puller.pull(repository, None).returncode != 0


def test_tokens_expire_during_pull(puller: Puller) -> None:
    repository, image = publish(puller, "expiring", uses=2)
    puller.must_pull(image, repository, "pod")


def test_installed_file_reaches_a_token_server_with_an_own_ca_and_limits_failed_logins(
    running_containerd: Containerd, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "authority")
    with Origin.running(authority.server("localhost")) as origin:
        registry, name = TokenRegistry(origin), origin.url.removeprefix("https://")
        registry.publish("team/app", build_image(seed="own CA", layers=1, layer_size=1000))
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
            assert registry.asked("team/app", "containerd/") == []
            (_, direct), (is_pulled, through) = pull(original, "wrong"), pull(installed, "wrong")
            assert not is_pulled
            assert 0 < through <= 2 * direct


def test_password_reaches_no_token_server_that_only_a_mirror_would_trust(
    running_containerd: Containerd, tmp_path: Path
) -> None:
    authority, file = Authority(tmp_path / "authority"), tmp_path / "hosts" / "registry.test" / "hosts.toml"
    file.parent.mkdir(parents=True)
    with Origin.running(authority.server("localhost")) as tokens, tiny_registry(None) as origin:
        tokens.at("/token", always(response(401)))
        # It is the node, the mirror and the registry. All but the mirror name the token server.
        origin.challenge = f'Bearer realm="{tokens.url}/token"'
        registry = origin.url.replace("127.0.0.1", "localhost")
        mirror = f'[host."{origin.url}/cache"]\nskip_verify = true\nca = "{authority.ca}"\n'
        for root, is_trusted in (("", False), (f'ca = "{authority.ca}"\n', True)):
            file.write_text(install(root + mirror, Mirror(origin.url, registry, registry="registry.test")))
            options = "--hosts-dir", tmp_path / "hosts", "--user", "pod:secret"
            running_containerd.ctr("images", "pull", *options, "registry.test/app:v1", check=False)
            assert bool(tokens.asked_for("/token")) == is_trusted
