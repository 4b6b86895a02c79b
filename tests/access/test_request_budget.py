"""How many requests the pulls of four nodes cost a registry that wants tokens, including those for the tokens."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from app.containerd.mirrors.hosts_toml import Mirror, install
from tests.containerd.daemon import Containerd
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import Programs, containerd_1, containerd_2
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed
from tests.support.oci import OciImage, build_image
from tests.support.origin import Origin
from tests.support.registry import Registry, Sent, running_registry
from tests.support.token_server import TokenServer

pytestmark = pytest.mark.system

REGISTRY, SECRET = "registry.test", "team:made-up"
NODES, LAYERS = 4, 5
REQUESTS_MAX = {"public": 32, "private": 48}
PULLS = [(access, order) for access in REQUESTS_MAX for order in ("in turn", "at once")]


@dataclass
class Cluster:
    folder: Path
    registry: Registry
    token_origin: Origin
    runtimes: list[Containerd]
    nodes: list[Node]

    def mirror(self, *, through_peerd: bool) -> None:
        text = f'server = "{self.registry.url}"\n[host]\n'
        for number, node in enumerate(self.nodes):
            file = self.folder / f"hosts-{number}" / REGISTRY / "hosts.toml"
            file.parent.mkdir(parents=True, exist_ok=True)
            mirror = Mirror(f"http://{node.netloc}", None, registry=REGISTRY)
            file.write_text(install(text, mirror) if through_peerd else text)

    def publish(self, repository: str) -> OciImage:
        image = build_image(seed=repository, layers=LAYERS, layer_size=100_000)
        image = replace(image, target=image.manifest)
        self.registry.publish(image, repository)
        return image

    def cost(self, repository: str, *, at_once: bool = False) -> tuple[int, list[Sent]]:
        """Pull on all nodes. Returns the number of requests, and those that were not for a token."""

        def pull(runtime: Containerd) -> None:
            login = SECRET.split(":") if repository.startswith("private") else ()
            pull_image(runtime.socket, f"{REGISTRY}/{repository}:1", *login)
            if not at_once:
                wait_until_agreed(self.nodes)

        logged, logins = len(self.registry.log()), len(self.token_origin.asked_for("/token"))
        with ThreadPoolExecutor(NODES if at_once else 1) as threads:
            list(threads.map(pull, self.runtimes))
        wait_until_agreed(self.nodes)
        sent = self.registry.log()[logged:]
        return len(sent) + len(self.token_origin.asked_for("/token")) - logins, sent


def repository_of(access: str, order: str) -> str:
    return f"{access}/{order.replace(' ', '-')}"


@pytest.fixture(scope="module", params=[containerd_1, containerd_2], ids=["containerd 1", "containerd 2"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    programs: Programs = request.param()
    folder = tmp_path_factory.mktemp("budget")
    (folder / "data").mkdir()
    names = [repository_of(*one) for one in PULLS]
    with ExitStack() as stack:
        origin = stack.enter_context(Origin.running())
        tokens = TokenServer(origin, folder, {SECRET: names}, [one for one in names if one.startswith("public")])
        registry = stack.enter_context(running_registry(folder, auth=tokens.config))
        runtimes = [
            stack.enter_context(closing(Containerd(hosts_dir=folder / f"hosts-{number}", programs=programs)))
            for number in range(NODES)
        ]
        for runtime in runtimes:
            runtime.start()
        each = [
            ("--containerd-socket", str(one.socket), "--containerd-content-dir", str(one.content_dir))
            for one in runtimes
        ]
        options = "--registry", f"{REGISTRY}={registry.url}", "--mirror-timeout", "25s", *PATIENT
        nodes = stack.enter_context(running_nodes(folder, NODES, *options, each=each))
        yield Cluster(folder, registry, origin, runtimes, nodes)


@pytest.mark.parametrize(("access", "order"), PULLS)
def test_requests_of_four_nodes(cluster: Cluster, access: str, order: str) -> None:
    image = cluster.publish(repository := repository_of(access, order))
    cluster.mirror(through_peerd=True)
    first, sent = cluster.cost(repository, at_once=order == "at once")
    repeated, _ = cluster.cost(repository)
    cluster.mirror(through_peerd=False)
    repeated_without_peerd, _ = cluster.cost(repository)

    print(f"{access}, {order}: {first} requests; repeated {repeated}, without peerd {repeated_without_peerd}")
    assert first <= REQUESTS_MAX[access], sent
    assert repeated <= repeated_without_peerd
    downloads = [one for one in sent if one.method == "GET" and one.status in (200, 206) and one.count > 1]
    for digest in (*image.layers, image.config):
        assert sum(one.count for one in downloads if str(digest) in one.target) == len(image.blobs[digest])
    if access == "public":
        assert len([one for one in downloads if "/manifests/" in one.target]) == 1
