"""containerd reads peerd's mirror files, and falls back to the registry if peerd does not have an image."""

import socket
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from app.containerd.mirrors.hosts_dir import HostsDir
from app.containerd.mirrors.lookup import RegistryName
from tests.containerd.daemon import Containerd
from tests.containerd.folders import write_files
from tests.containerd.registry import serving, serving_as_peerd
from tests.containerd.releases import with_each_release
from tests.support.fake_registry import FakeRegistry, Login
from tests.support.oci import build_image
from tests.support.origin import Origin
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, response

pytestmark = [pytest.mark.system, with_each_release]


@pytest.fixture
def containerd(running_containerd: Containerd) -> Containerd:
    """A containerd without images."""
    running_containerd.remove_images()
    return running_containerd


def pull(containerd: Containerd, hosts_dir: Path, name: str) -> str:
    """Pull an image with containerd's client. Returns its log."""
    result = containerd.ctr(
        "--debug", "content", "fetch", *containerd.programs.one_platform, "--hosts-dir", hosts_dir, name
    )
    assert "failed to decode" not in result.stderr, result.stderr
    return result.stderr


def install(hosts_dir: Path, name: str, url: str, server: str | None = None) -> None:
    HostsDir(hosts_dir).install(RegistryName(name), url, server=server)


@pytest.mark.parametrize(
    ("registry", "image_name", "installed_name"),
    [
        ("example.local", "example.local/test/app:v1", "example.local"),
        ("docker.io", "docker.io/library/app:v1", "docker.io"),
        ("registry.example:5000", "registry.example:5000/test/app:v1", "registry.example:5000"),
        ("[2001:db8::1]:5000", "[2001:db8::1]:5000/test/app:v1", "[2001:db8::1]:5000"),
        pytest.param("any.example", "any.example/test/app:v1", "_default", id="_default"),
    ],
)
def test_pull_through_peerd(
    containerd: Containerd, tmp_path: Path, registry: str, image_name: str, installed_name: str
) -> None:
    image = build_image()
    repository = image_name.partition("/")[2].removesuffix(":v1")
    with serving_as_peerd(tmp_path, image, repository) as peerd:
        install(tmp_path, installed_name, peerd.url)
        pull(containerd, tmp_path, image_name)
    assert {name for one in peerd.asked for name in parse_qs(urlsplit(one.target).query).get("ns", ())} == {registry}
    assert {one.headers.get("oci-namespace") for one in peerd.asked} == {
        None if installed_name == "_default" else registry
    }
    assert any(line.startswith("HEAD /v2/") and line.endswith("/manifests/v1") for line in peerd.lines)
    listed = containerd.ctr("content", "ls", "-q").stdout.split()
    assert set(listed) == {str(digest) for digest in image.digests}


EXISTING = {
    "a cache": '[host."{cache}"]\n  capabilities = ["pull", "resolve"]\n',
    "a cache under a comment": '# Ours.\n\n# The cache.\n[host."{cache}"]\n',
    "a bare header": '[host]\n\n[host."{cache}"]\n',
    "keys before it": 'skip_verify = true\nca = []\n\n[host."{cache}"]\n',
    "CRLF": '# Ours.\r\nskip_verify = true\r\n[host."{cache}"]\r\ncapabilities = ["pull", "resolve"]\r\n',
    "a byte-order mark": '\ufeff[host."{cache}"]\ncapabilities = ["pull", "resolve"]\n',
    "a header of its own": '[host."{cache}"]\n[host."{cache}".header]\n  x-team = "platform"\n',
    "no newline at the end": '[host."{cache}"]\ncapabilities = ["pull", "resolve"]',
}


@pytest.mark.parametrize("existing", EXISTING.values(), ids=EXISTING.keys())
def test_order_of_hosts(containerd: Containerd, tmp_path: Path, existing: str) -> None:
    order: list[str] = []

    def record(server: Origin) -> FakeRegistry:
        return FakeRegistry(server, login=Login.NONE, intercept=lambda _asked: order.append(server.url))

    with serving_as_peerd(tmp_path, None) as peerd, serving(None) as cache, serving(None) as registry:
        record(peerd).untag("test/app")
        record(cache).untag("test/app")
        record(registry).push("test/app", build_image())
        write_files(tmp_path, {"example.local/hosts.toml": existing.format(cache=cache.url).encode()})
        install(tmp_path, "example.local", peerd.url, registry.url)
        pull(containerd, tmp_path, "example.local/test/app:v1")
    assert list(dict.fromkeys(order)) == [peerd.url, cache.url, registry.url]


@pytest.mark.parametrize(("folder", "text"), [("example.local", 'server = "{}"\n'), ("_default", '[host."{}"]\n')])
def test_existing_host_is_used_after_peerd(containerd: Containerd, tmp_path: Path, folder: str, text: str) -> None:
    with serving_as_peerd(tmp_path, None) as peerd, serving(build_image()) as proxy:
        write_files(tmp_path, {f"{folder}/hosts.toml": text.format(proxy.url)})
        install(tmp_path, "example.local", peerd.url)
        pull(containerd, tmp_path, "example.local/test/app:v1")
    assert peerd.asked
    assert proxy.asked


def test_pull_without_running_node_retries_layers_after_a_503(containerd: Containerd, tmp_path: Path) -> None:
    image = build_image()
    busy_for = {f"/v2/test/app/blobs/{layer}" for layer in image.layers}

    def busy_once(asked: Asked) -> bytes | None:
        if (path := urlsplit(asked.target).path) not in busy_for:
            return None
        busy_for.remove(path)
        return response(503)

    with socket.socket() as reserved, Origin.running() as registry:
        reserved.bind(("127.0.0.1", 0))
        FakeRegistry(registry, login=Login.NONE, intercept=busy_once).push("test/app", image)
        install(tmp_path, "example.local", f"https://127.0.0.1:{reserved.getsockname()[1]}", registry.url)
        pull(containerd, tmp_path, "example.local/test/app:v1")
    assert {registry.lines.count(f"GET /v2/test/app/blobs/{layer}") for layer in image.layers} == {2}


@pytest.mark.parametrize(
    ("path", "root"),
    [
        pytest.param("/hub", "/v2/hub/", id="Harbor"),
        pytest.param("/v2/hub", "/v2/hub/", id="Harbor, with the version"),
        pytest.param("/hub", "/hub/v2/", id="a registry behind a path"),
        pytest.param("/hub/v2", "/hub/v2/", id="a registry behind a path, with the version"),
    ],
)
def test_registry_with_path_is_used_after_peerd(containerd: Containerd, tmp_path: Path, path: str, root: str) -> None:
    """`peerd serve` finds the image with each of these URLs in `--registry`."""
    image = build_image()
    with serving_as_peerd(tmp_path, None) as peerd, serving(image, "library/app", root=root) as registry:
        install(tmp_path, "docker.io", peerd.url, f"{registry.url}{path}")
        pull(containerd, tmp_path, "docker.io/library/app:v1")
    assert peerd.asked
    assert f"GET {root}library/app/manifests/{image.target}" in registry.lines


def test_registry_with_path_and_private_ca(containerd: Containerd, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "authority")
    context = authority.server("127.0.0.1")
    write_files(tmp_path, {"docker.io/ca.crt": authority.ca.read_bytes()})
    image = build_image()
    with (
        serving_as_peerd(tmp_path, None) as peerd,
        serving(image, "library/app", root="/v2/hub/", tls=context) as registry,
    ):
        install(tmp_path, "docker.io", peerd.url, f"{registry.url}/hub")
        pull(containerd, tmp_path, "docker.io/library/app:v1")
    assert f"GET /v2/hub/library/app/manifests/{image.target}" in registry.lines


def test_ca_is_found_from_a_registry_folder_that_is_a_link(containerd: Containerd, tmp_path: Path) -> None:
    hosts_dir = tmp_path / "hosts"
    write_files(tmp_path, {"hosts/": "", "elsewhere/example/": ""})
    (hosts_dir / "example.local").symlink_to(tmp_path / "elsewhere" / "example")
    with serving_as_peerd(hosts_dir, build_image()) as peerd:
        install(hosts_dir, "example.local", peerd.url)
        pull(containerd, hosts_dir, "example.local/test/app:v1")
    assert peerd.asked


def test_pull_after_restore(containerd: Containerd, tmp_path: Path) -> None:
    with serving_as_peerd(tmp_path, build_image()) as peerd, serving(build_image()) as registry:
        write_files(tmp_path, {"example.local/hosts.toml": f'[host."{registry.url}"]\n'})
        install(tmp_path, "example.local", peerd.url)
        HostsDir(tmp_path).restore(RegistryName("example.local"))
        pull(containerd, tmp_path, "example.local/test/app:v1")
    assert peerd.asked == []
    assert registry.asked
