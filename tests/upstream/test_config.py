import pytest

from app.errors import BadRequest, UpstreamForbidden
from app.upstream.config import RegistryNames, UpstreamConfig, normal_repository


@pytest.mark.parametrize(
    ("registry", "url"),
    [
        pytest.param("ghcr.io", "https://ghcr.io/", id="https by default"),
        pytest.param("host:5000", "https://host:5000/", id="with its port"),
        pytest.param("docker.io", "https://registry-1.docker.io/", id="Docker Hub"),
        pytest.param("index.docker.io", "https://registry-1.docker.io/", id="an alias of Docker Hub"),
        pytest.param("Example.Local", "http://127.0.0.1:5500/", id="--registry, in any case"),
        pytest.param("Example.Local:443", "http://127.0.0.1:5500/", id="--registry, with the port of https"),
        pytest.param("ghcr.io:443", "https://ghcr.io/", id="with the port of https"),
        pytest.param("below.example", "https://a.example/mirror", id="--registry with a path"),
        pytest.param("plain.example:5000", "http://plain.example:5000/", id="--hosts without TLS"),
        pytest.param("moved.example", "https://b.example/", id="--registry takes precedence over --hosts"),
    ],
)
def test_urls_of_registries(registry: str, url: str) -> None:
    names = RegistryNames(
        UpstreamConfig(
            registries={
                "example.local": "http://127.0.0.1:5500",
                "below.example": "https://a.example/mirror",
                "moved.example": "https://b.example",
            },
            hosts=("http://plain.example:5000", "http://moved.example", "_default"),
        )
    )
    assert str(names.base(registry)) == url


def test_docker_hub_can_be_replaced() -> None:
    names = RegistryNames(UpstreamConfig(registries={"docker.io": "http://127.0.0.1:5500"}))
    assert str(names.base("docker.io")) == str(names.base("index.docker.io")) == "http://127.0.0.1:5500/"


@pytest.mark.parametrize("registry", ["", "a/b", "a b", "a?x", "a#x", "host:port", "https://ghcr.io"])
def test_invalid_registry_name(registry: str) -> None:
    with pytest.raises(BadRequest):
        RegistryNames(UpstreamConfig()).base(registry)


@pytest.mark.parametrize(
    ("config", "allowed", "refused"),
    [
        pytest.param(
            UpstreamConfig(hosts=("ghcr.io",)), ["ghcr.io"], ["quay.io", "docker.io"], id="only those of --hosts"
        ),
        pytest.param(UpstreamConfig(hosts=("https://ghcr.io/",)), ["ghcr.io"], ["quay.io"], id="a URL in --hosts"),
        pytest.param(UpstreamConfig(hosts=("_default",)), ["ghcr.io", "quay.io"], [], id="_default: all"),
        pytest.param(UpstreamConfig(manual_hosts=("ghcr.io",)), ["ghcr.io", "quay.io"], [], id="--manual-hosts: all"),
        pytest.param(UpstreamConfig(hosts=("ghcr.io", "_default")), ["quay.io"], [], id="_default and others"),
        pytest.param(
            UpstreamConfig(hosts=("ghcr.io",), registries={"example.local": "http://127.0.0.1:1"}),
            ["example.local"],
            ["quay.io"],
            id="also those of --registry",
        ),
        pytest.param(
            UpstreamConfig(hosts=("ghcr.io",), default_registry="docker.io"),
            ["docker.io", "index.docker.io"],
            ["quay.io"],
            id="also --default-registry",
        ),
        pytest.param(
            UpstreamConfig(hosts=("index.docker.io",)), ["docker.io"], ["quay.io"], id="all aliases of Docker Hub"
        ),
    ],
)
def test_hosts_option_forbids_other_registries(config: UpstreamConfig, allowed: list[str], refused: list[str]) -> None:
    names = RegistryNames(config)
    for registry in allowed:
        names.base(registry)
    for registry in refused:
        with pytest.raises(UpstreamForbidden) as refusal:
            names.base(registry)
        assert refusal.value.reason == "host"


def test_hosts_in_options_are_allowed() -> None:
    config = UpstreamConfig(
        registries={"example.local": "http://10.0.0.1:5500"},
        hosts=("ghcr.io", "http://insecure.corp", "host:5000", "docker.io"),
        allow=("*.corp:80",),
        deny_unlisted=True,
    )
    rules = RegistryNames(config).policy
    for host, port in [
        ("10.0.0.1", 5500),
        ("ghcr.io", 443),
        ("insecure.corp", 80),
        ("host", 5000),
        ("docker.io", 443),
        ("registry-1.docker.io", 443),
        ("a.corp", 80),
    ]:
        rules.check_host(host, port)
    for host, port in [("10.0.0.1", 5501), ("ghcr.io", 80), ("host", 443), ("a.corp", 443), ("quay.io", 443)]:
        with pytest.raises(UpstreamForbidden):
            rules.check_host(host, port)


def test_manual_hosts_are_reached_like_hosts() -> None:
    hosts = ("docker.io", "http://insecure.corp", "host:5000", "_default")
    manual, written = RegistryNames(UpstreamConfig(manual_hosts=hosts)), RegistryNames(UpstreamConfig(hosts=hosts))
    assert vars(manual) == vars(written)


def test_origins_of_registries() -> None:
    names = RegistryNames(UpstreamConfig(registries={"a": "http://Example.local:5500", "b": "https://b.example"}))
    assert names.origins() == {"http://example.local:5500", "https://b.example"}


def test_origins_include_mirrored_registries() -> None:
    hosts = ("harbor.corp:8443", "http://plain.corp", "https://docker.io", "_default")
    origins = RegistryNames(UpstreamConfig(hosts=hosts)).origins()
    assert origins == {"https://harbor.corp:8443", "http://plain.corp", "https://registry-1.docker.io"}


@pytest.mark.parametrize(
    "config",
    [
        UpstreamConfig(registries={"a": "127.0.0.1:5500"}),
        UpstreamConfig(registries={"a": "ftp://127.0.0.1"}),
        UpstreamConfig(registries={"a": "http://user:password@127.0.0.1"}),
        UpstreamConfig(hosts=("a b",)),
    ],
    ids=repr,
)
def test_invalid_options(config: UpstreamConfig) -> None:
    with pytest.raises(ValueError, match=r"--registry a|--hosts"):
        RegistryNames(config)


@pytest.mark.parametrize(
    ("registry", "repository", "want"),
    [
        ("docker.io", "alpine", "library/alpine"),
        ("index.docker.io", "alpine", "library/alpine"),
        ("docker.io", "grafana/grafana", "grafana/grafana"),
        ("ghcr.io", "alpine", "alpine"),
    ],
)
def test_library_prefix_of_official_images(registry: str, repository: str, want: str) -> None:
    assert normal_repository(registry, repository) == want
