"""A pull succeeds whatever peerd's upstream answers.

containerd sends its requests first to peerd, and then to the registry. In these tests, peerd's upstream is a faulty
server, and the registry that containerd uses is correct. So a pull can only fail because of peerd's response to the
fault.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from itertools import product
from pathlib import Path

import pytest

from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.containerd.registry import serving
from tests.containerd.releases import with_each_release
from tests.support import long_timeouts
from tests.support.fake_registry import FakeRegistry, Login
from tests.support.nodes import Node, running_alone
from tests.support.oci import OciImage, build_image
from tests.support.origin import Origin, always, file
from tests.support.seeds import sized
from tests.upstream.conversation import Asked, Script, Wire, part, response

pytestmark = pytest.mark.system

CHUNK_BYTES = 256 << 10
FORBIDDEN_STATUSES = (408, 429)
"""peerd must not send these for a fault: containerd would repeat the request five times immediately, instead of falling
back to the registry."""


def running_node(folder: Path, origin: Origin) -> AbstractContextManager[Node]:
    options = ("--registry", f"trap.test={origin.url}", "--mirror-timeout", "500ms", "--chunk-size", str(CHUNK_BYTES))
    return running_alone(folder, *options)


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], origin: Origin) -> Iterator[Node]:
    with running_node(new_folder(), origin) as node:
        yield node


Fault = Callable[[bytes], Script]
"""Creates a script for a faulty server from the correct bytes."""


def responding(status: int, **headers: str) -> Fault:
    return lambda _data: always(response(status, b"{}", **headers))


def truncating(ending: str, *, after: str) -> Fault:
    """Truncate the response before its head, after its head or within its body."""

    def fault(data: bytes) -> Script:
        async def script(asked: Asked, wire: Wire) -> None:
            whole = part(data, asked)
            head = whole.index(b"\r\n\r\n") + 4
            await wire.send(whole[: {"nothing": 0, "head": head, "middle": (head + len(whole)) // 2}[after]])
            match ending:
                case "close":
                    wire.close()
                case "reset":
                    wire.reset()
                case "silence":
                    await wire.gone()

        return script

    return fault


FAULTS: Mapping[str, Fault] = {
    **{f"{status}": responding(status) for status in (400, 403, 404, 408, 416, 500, 502)},
    "401 with Basic": responding(401, WWW_Authenticate='Basic realm="trap"'),
    "401 with an unreachable token server": responding(401, WWW_Authenticate='Bearer realm="http://127.0.0.1:9/token"'),
    "503 with Retry-After": responding(503, Retry_After="1"),
    "a redirect to itself": responding(307, Location="?again"),
    **{
        f"{ending} after {after}": truncating(ending, after=after)
        for ending in ("close", "reset", "silence")
        for after in ("nothing", "head", "middle")
    },
}
PLACES = ("tag", "manifest", "blob")
CASES = sized(
    [
        *product(PLACES, ("404", "408", "500", "401 with Basic")),
        *product(["tag"], ("400", "503 with Retry-After")),
        *product(["manifest"], ("403", "502", "401 with an unreachable token server")),
        *product(["blob"], ("403", "416", "a redirect to itself")),
        *product(["tag"], ("close after nothing", "reset after head", "silence after middle")),
        *product(["manifest"], ("close after head", "reset after middle", "silence after nothing")),
        *product(["blob"], ("close after middle", "reset after nothing", "silence after head", "silence after middle")),
    ],
    soak=list(product(PLACES, FAULTS)),
)
"""The short form has each fault, and for each kind of request each ending and each point of truncation."""

LIES: Mapping[str, Fault] = {
    "too short": lambda data: file(data[: len(data) // 2]),
    "too long": lambda data: file(data + b"more"),
    "wrong last byte": lambda data: file(data[:-1] + bytes([255 - data[-1]])),
}
"""Not used for tags, because containerd accepts any manifest for a tag, also without peerd."""


def publish(origin: Origin, seed: str, faults: Mapping[str, Fault]) -> tuple[str, OciImage]:
    """Serve a new image from `origin`. Returns its repository and the image.

    `faults` has the fault for a kind of request (tag, manifest or blob), if there is one.
    """
    repository = f"traps/{Digest.of(seed.encode()).hex[:12]}"
    image = build_image(seed=seed, layers=2, layer_size=2 * CHUNK_BYTES + 5)
    FakeRegistry(origin, login=Login.NONE).push(repository, image)
    places = {"manifests/v1": ("tag", image.blobs[image.target])}
    places |= {
        path: ("blob" if path.startswith("blobs/") else "manifest", one.data) for path, one in image.parts.items()
    }
    for path, (kind, data) in places.items():
        if kind in faults:
            origin.at(f"/v2/{repository}/{path}", faults[kind](data))
    return repository, image


def pull(containerd: Containerd, folder: Path, node: Node, repository: str, image: OciImage) -> list[str]:
    """Pull the image as `fetch` does, and check that containerd had to repeat no request."""
    asked = fetch(containerd, folder, node, repository, image)
    assert not any(count_of(node, status) for status in FORBIDDEN_STATUSES)
    return asked


def count_of(node: Node, status: int) -> float:
    return node.metric("peerd_request_duration_seconds_count", code=str(status))


def fetch(containerd: Containerd, folder: Path, node: Node, repository: str, image: OciImage) -> list[str]:
    """Pull the image with containerd. Returns the requests that the registry itself received."""
    with serving(image, repository) as registry:
        (folder / "trap.test").mkdir()
        (folder / "trap.test" / "hosts.toml").write_text(f'server = "{registry.url}"\n[host."http://{node.netloc}"]\n')
        options = (*containerd.programs.one_platform, "--hosts-dir", folder)
        containerd.ctr("content", "fetch", *options, f"trap.test/{repository}:v1")
        assert {str(digest) for digest in image.digests} <= containerd.blobs()
        return registry.lines


@pytest.mark.parametrize(("where", "fault"), CASES)
def test_faults_of_upstream(
    running_containerd: Containerd, node: Node, origin: Origin, tmp_path: Path, where: str, fault: str
) -> None:
    pull(running_containerd, tmp_path, node, *publish(origin, f"{where} {fault}", {where: FAULTS[fault]}))


@pytest.mark.parametrize("where", PLACES)
def test_rate_limit_of_upstream(
    running_containerd: Containerd, new_folder: Callable[[], Path], origin: Origin, tmp_path: Path, where: str
) -> None:
    """Each case has its own node, because a 429 also stops a node's later requests to that host."""
    with running_node(new_folder(), origin) as node:
        repository, image = publish(origin, f"{where} 429", {where: responding(429, Retry_After="1")})
        pull(running_containerd, tmp_path, node, repository, image)


@with_each_release
@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize("where", ["manifest", "blob"])
def test_wrong_content_from_upstream(
    running_containerd: Containerd, node: Node, origin: Origin, tmp_path: Path, where: str, lie: str
) -> None:
    asked = pull(running_containerd, tmp_path, node, *publish(origin, f"{where} {lie}", {where: LIES[lie]}))
    assert asked, "containerd falls back to the registry"


@with_each_release
def test_correct_upstream_is_sufficient(
    running_containerd: Containerd, node: Node, origin: Origin, tmp_path: Path
) -> None:
    repository, image = publish(origin, "in order", {})
    assert pull(running_containerd, tmp_path, node, repository, image) == []
    blobs = [origin.asked_for(f"/v2/{repository}/blobs/{layer}") for layer in image.layers]
    assert [len(asked) for asked in blobs] == [1, 1], "the download also shows that it is public"


@with_each_release
def test_overloaded_node_keeps_containerd_from_the_registry(
    running_containerd: Containerd, new_folder: Callable[[], Path], origin: Origin, tmp_path: Path
) -> None:
    """A patient node counts as overloaded. Upstream confirms no blob before containerd has been told to ask again."""

    def late(data: bytes) -> Script:
        async def script(asked: Asked, wire: Wire) -> None:
            while not await asyncio.to_thread(count_of, node, 408):
                await asyncio.sleep(0.5)
            await file(data)(asked, wire)

        return script

    with running_alone(new_folder(), "--registry", f"trap.test={origin.url}", long_timeouts.OPTION) as node:
        assert fetch(running_containerd, tmp_path, node, *publish(origin, "overloaded", {"blob": late})) == []
        assert count_of(node, 408)
