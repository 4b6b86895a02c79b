"""Requests for a registry use the TLS settings in its mirror files, and no other request does."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from app.assembly import opened_upstream
from app.concurrency import reloading
from app.containerd.mirrors.servers import registry_tls
from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.errors import UpstreamUnavailable, UpstreamUntrusted
from app.settings import load_settings
from app.settings.registry_hosts import RegistryTls
from app.upstream.config import UpstreamConfig
from app.upstream.policy import trust
from app.upstream.policy.url import Origin, RegistryAt
from app.upstream.source import UpstreamSource
from tests.upstream.certificates import Authority
from tests.upstream.connecting import FakeDns, failures
from tests.upstream.conversation import listening, response, serving, upstream
from tests.upstream.reading import VirtualTime, content, fetch
from tests.upstream.registry import BLOB, DIGEST, Registry, TokenServer, blob

HOST = "127.0.0.1"


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Writes the mirror file of reg.test, which applies at once."""
    monkeypatch.setattr(reloading, "_FRESH_SECONDS", 0)
    (tmp_path / "reg.test").mkdir()
    return (tmp_path / "reg.test" / "hosts.toml").write_text


@pytest.fixture
def source_for(open_source, tmp_path: Path) -> Callable:
    """Opens a source for which reg.test and other.test are both at this port."""

    async def source_for(port: int, ca: Path | None = None) -> UpstreamSource:
        registries = dict.fromkeys(("reg.test", "other.test"), f"https://{HOST}:{port}")
        read = partial(registry_tls, [tmp_path])
        return await open_source(UpstreamConfig(registries, allow=(HOST,), ca=ca, registry_tls=read))

    return source_for


async def pull(source: UpstreamSource, registry: str = "reg.test") -> None:
    """Send a short request and a transfer."""
    assert (await source.stat(blob(registry))).size == len(BLOB)
    assert await fetch(source, content(blob(registry), len(BLOB)), 1, 9) == BLOB[1:9]


@pytest.mark.parametrize("trusts", ['ca = "../authority/ca.pem"', "skip_verify = true"])
async def test_settings_apply_to_token_server_and_blob_store(source_for, write, authority: Authority, trusts) -> None:
    write(f'{trusts}\nclient = "{authority.issue("node")}"')
    tls = authority.server(HOST, clients_of=authority)
    async with upstream(TokenServer(), ssl=tls) as tokens, upstream(Registry(), ssl=tls) as store:
        script = Registry(
            f'Bearer realm="https://{tokens.netloc}/"', {"Bearer token-1"}, f"https://{store.netloc}/blobs/{DIGEST}"
        )
        async with upstream(script, ssl=tls) as registry:
            await pull(await source_for(registry.port))
        assert (len(tokens.asked), len(store.asked)) == (1, 2)


@pytest.mark.parametrize("setting", ["skip_verify", "ca", "client"])
async def test_settings_and_their_connections_serve_nothing_else(
    source_for, write, authority: Authority, setting: str
) -> None:
    values = {"skip_verify": "true", "ca": f'"{authority.ca}"', "client": f'"{authority.issue("node")}"'}
    write(f"{setting} = {values[setting]}")
    is_mutual = setting == "client"
    async with upstream(
        Registry(), ssl=authority.server(HOST, clients_of=authority if is_mutual else None)
    ) as registry:
        source = await source_for(registry.port, authority.ca if is_mutual else None)
        await pull(source)
        with pytest.raises(UpstreamUnavailable):
            await pull(source, "other.test")
        assert len(registry.asked) == 2
        await pull(source)


@pytest.mark.parametrize("is_listed", [True, False])
async def test_url_has_the_ca_only_of_a_listed_registry(open_source, write, authority, tmp_path, is_listed) -> None:
    write(f'ca = "{authority.ca}"')
    async with upstream(serving(BLOB, ETag='"1"'), ssl=authority.server(HOST)) as registry:
        registries = {"reg.test": f"https://{registry.netloc}"} if is_listed else {}
        read = partial(registry_tls, [tmp_path])
        source = await open_source(UpstreamConfig(registries, allow=(HOST,), registry_tls=read))
        url = f"https://{registry.netloc}/storage/layer"
        if is_listed:
            assert (await source.stat(FileAtUrl(url, requester=Requester.NODE))).size == len(BLOB)
        else:
            await failures(source, url)


async def test_pod_gets_the_ca_but_no_client_certificate(open_source, write, authority, tmp_path) -> None:
    write(f'ca = "{authority.ca}"\nclient = "{authority.issue("node")}"')
    for clients_of in (None, authority):
        async with upstream(Registry(), ssl=authority.server(HOST, clients_of=clients_of)) as registry:
            url, read = f"https://{registry.netloc}", partial(registry_tls, [tmp_path])
            config = UpstreamConfig({"reg.test": url}, pod_hosts=("reg.test", HOST), registry_tls=read)
            source = await open_source(config)
            for location in (
                blob("reg.test"),
                FileAtUrl(f"{url}/v2/test/app/blobs/{DIGEST}", requester=Requester.NODE),
            ):
                assert (await source.stat(location)).size == len(BLOB)
                with pytest.raises(UpstreamUnavailable) if clients_of else nullcontext():
                    await source.stat(replace(location, requester=Requester.POD))


async def test_url_gets_the_client_certificate_only_for_a_blob(open_source, write, authority, tmp_path) -> None:
    write(f'ca = "{authority.ca}"\nclient = "{authority.issue("node")}"')
    async with upstream(serving(BLOB, ETag='"1"'), ssl=authority.server(HOST, clients_of=authority)) as registry:
        url = f"https://{registry.netloc}"
        source = await open_source(UpstreamConfig({"reg.test": url}, registry_tls=partial(registry_tls, [tmp_path])))
        assert (
            await source.stat(FileAtUrl(f"{url}/v2/test/app/blobs/{DIGEST}", requester=Requester.NODE))
        ).size == len(BLOB)
        for path in ("/v2/_catalog", f"/v2/a/../../admin/blobs/{DIGEST}"):
            await failures(source, url + path)
        assert len(registry.asked) == 1


async def test_each_client_certificate_is_tried(source_for, write, authority: Authority, tmp_path: Path) -> None:
    others = Authority(tmp_path / "others", "others")
    write(f'ca = "{authority.ca}"\nclient = ["{others.issue("node")}", "{authority.issue("node")}"]')
    async with upstream(Registry(), ssl=authority.server(HOST, clients_of=authority)) as registry:
        await pull(await source_for(registry.port))


async def test_changed_files_apply(source_for, write, authority: Authority, tmp_path: Path, time: VirtualTime) -> None:
    client = tmp_path / "client.pem"
    client.write_bytes(Authority(tmp_path / "others", "others").issue("node").read_bytes())
    async with upstream(Registry(), ssl=authority.server(HOST, clients_of=authority)) as registry:
        source = await source_for(registry.port)
        with pytest.raises(UpstreamUntrusted):
            await pull(source)
        time.now += 60
        write(f'skip_verify = true\nclient = "{client}"')
        with pytest.raises(UpstreamUnavailable, match="client certificate"):
            await pull(source)
        client.write_bytes(authority.issue("node").read_bytes())
        await pull(source)
        await pull(source)
        assert registry.connections == 1, "unchanged files keep their connections"
        write(f'client = "{client}"')
        with pytest.raises(UpstreamUntrusted):
            await pull(source)


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ('ca = "missing.pem"', "missing.pem cannot be used: No such file or directory"),
        ('ca = "hosts.toml"', "hosts.toml cannot be used: it contains no valid certificate"),
        ('ca = "\\u0000"', "cannot be used: embedded null"),
        ('client = [["missing.pem", "missing.key"]]', "missing.key cannot be used: No such file or directory"),
        ('client = "../authority/ca.pem"', "expected a certificate and its own unencrypted key"),
        ("ca = [", "hosts.toml are ignored: it is not TOML"),
    ],
)
async def test_unusable_file_is_logged_once(source_for, write, authority: Authority, caplog, text, warning) -> None:
    write(text)
    async with upstream(Registry(), ssl=authority.server(HOST)) as registry:
        await pull(await source_for(registry.port, authority.ca))
    (message,) = caplog.messages
    assert warning in message


@pytest.mark.parametrize("has_tls", [True, False])
async def test_registry_on_this_machine_needs_no_settings(open_source, authority: Authority, has_tls: bool) -> None:
    async with upstream(Registry(), ssl=authority.server("other.test") if has_tls else None) as registry:
        name = f"localhost:{registry.port}"
        config = UpstreamConfig(hosts=(name,), registry_tls=partial(registry_tls, []))
        source = await open_source(config, resolve=FakeDns([HOST]), connect_timeout_seconds=1)
        await pull(source, name)
        assert (
            await source.stat(FileAtUrl(f"https://{name}/v2/test/app/blobs/{DIGEST}", requester=Requester.NODE))
        ).size == len(BLOB)


async def test_local_registry_that_refuses_the_handshake_is_asked_without_tls(open_source) -> None:
    async def like_go(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_http = (await reader.read(65536)).startswith(b"GET ")
        writer.write(response(200, BLOB) if is_http else response(400))

    async with listening(like_go) as port:
        source = await open_source(UpstreamConfig(hosts=(f"{HOST}:{port}",), registry_tls=partial(registry_tls, [])))
        assert (await source.stat(blob(f"{HOST}:{port}"))).size == len(BLOB)


async def test_node_reads_the_folder_of_its_options(write, authority: Authority, tmp_path: Path, executor) -> None:
    write(f'ca = "{authority.ca}"')
    async with upstream(Registry(), ssl=authority.server(HOST)) as registry:
        options = {
            "hosts_dir": tmp_path,
            "containerd_socket": tmp_path / "none",
            "containerd_config": tmp_path / "none",
        }
        settings = load_settings(options, {"PEERD_REGISTRY": f"reg.test=https://{registry.netloc}"})
        async with opened_upstream(settings, {}, executor, on_refused=print) as source:
            await pull(source)


async def test_earlier_settings_are_used_while_the_disk_hangs(time: VirtualTime) -> None:
    disk, reads = threading.Semaphore(1), []

    def read(name: str, host: str, port: int) -> RegistryTls:
        reads.append(name)
        assert disk.acquire(timeout=30)
        return RegistryTls(skip_verify=True)

    registry = RegistryAt("reg.test", Origin("https", "reg.test", 443))
    with ThreadPoolExecutor(1) as thread:
        under_test = trust.Trust(None, read, thread, time)
        first = await under_test.for_registry(registry)
        assert await under_test.for_registry(registry) is first
        time.now += 3
        assert await asyncio.gather(*(under_test.for_registry(registry) for _ in range(3))) == [first] * 3
        disk.release()
    assert len(reads) == 2
