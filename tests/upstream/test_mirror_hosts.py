"""A registry's upstreams are the hosts that containerd would ask after this node, in the same order."""

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest

from app.containerd.mirrors import hosts_toml, registry_hosts
from app.containerd.mirrors.hosts_dir import HostsDir
from app.containerd.mirrors.lookup import RegistryName
from app.content.location import FileAtUrl, Login
from app.content.pull_token import PullToken
from app.content.requester import Requester
from app.errors import ContentUnknown, LoginWanted, UpstreamDenied, UpstreamDown, UpstreamForbidden, UpstreamUntrusted
from app.settings import Address
from app.upstream.config import UpstreamConfig
from app.upstream.hosts import Probed
from app.upstream.retry import RetryPolicy
from app.upstream.source import UpstreamSource
from tests.support.origin import always
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, Script, Upstream, Wire, in_turn, reset, response, upstream
from tests.upstream.reading import content, fetch
from tests.upstream.registry import BLOB, DIGEST, Registry, TokenServer, blob, manifest, write_auths

NAME = "reg.test"
NODE = Address("127.0.0.1", 5000)
BASIC, PASSWORD = 'Basic realm="cache"', "Basic cm9ib3Q6cHc="


def failing(status: int) -> Script:
    """A registry's own error. A plain 403 for all paths would be that of a firewall."""
    return always(response(status, Content_Type="application/json"))


def write(folder: Path, text: str) -> None:
    (folder / NAME).mkdir(exist_ok=True)
    (folder / NAME / "hosts.toml").write_text(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("", [None], id="no hosts"),
        pytest.param('[host."https://b"]\n[host."a:5"]', ["https://b/v2", "https://a:5/v2", None], id="in order"),
        pytest.param('server = "https://a"\n[host."https://a"]', ["https://a/v2"], id="server, repeated as a host"),
        pytest.param(
            'server = "https://a"\n[host."https://a"]\n[host."https://b"]',
            ["https://a/v2", "https://b/v2", "https://a/v2"],
            id="server before a mirror",
        ),
        pytest.param('[host."http://a/x/"]\n[host."http://b/v2"]', ["http://a/x/v2", "http://b/v2", None], id="paths"),
        pytest.param('[host."http://a/v2/x"]\noverride_path = true', ["http://a/v2/x", None], id="override_path"),
        pytest.param(
            '[host."http://a"]\n[host."http://localhost:5000"]\n[host."http://b"]\n[host."http://127.0.0.1:5000/v2"]',
            ["http://b/v2", None],
            id="only those after this node",
        ),
        pytest.param('[host."http://a".header]\nOCI-Namespace = "reg.test"', [None], id="this node by another address"),
        pytest.param('server = "http://127.0.0.1:5000"', [None], id="this node as the server"),
    ],
)
def test_hosts_of_a_file(tmp_path: Path, text: str, expected: list[str | None]) -> None:
    write(tmp_path, text)
    assert [host.api for host in registry_hosts([tmp_path], NAME, NODE).in_order] == expected


def test_hosts_that_peerd_has_added_do_not_count(tmp_path: Path) -> None:
    mirror = hosts_toml.Mirror("http://127.0.0.1:30000", f"https://{NAME}", registry=NAME)
    write(tmp_path, hosts_toml.install('[host."https://cache"]\n', mirror))
    assert [host.api for host in registry_hosts([tmp_path], NAME, NODE).in_order] == ["https://cache/v2", None]


@pytest.mark.parametrize(
    "text", ["[host", '[host."http://a".header]\nx = "1\\r\\ny: 2"'], ids=["not TOML", "line break"]
)
def test_unusable_file_leaves_the_registry(tmp_path: Path, text: str) -> None:
    write(tmp_path, text)
    found = registry_hosts([tmp_path], NAME, NODE)
    assert ([host.api for host in found.in_order], len(found.problems)) == ([None], 1)


@dataclass
class Hosts:
    """A cache in front of a registry. No option allows their addresses."""

    cache: Upstream
    registry: Upstream
    scripts: dict[str, Script]
    open: Callable


@pytest.fixture
async def hosts(open_source, tmp_path: Path) -> AsyncIterator[Hosts]:
    scripts: dict[str, Script] = {"cache": Registry(), "registry": Registry()}

    async def answer(name: str, asked: Asked, wire: Wire) -> None:
        await scripts[name](asked, wire)

    async with upstream(partial(answer, "cache")) as cache, upstream(partial(answer, "registry")) as registry:

        async def open_with(
            settings: str = "", *, url: str = cache.url, retries: RetryPolicy | None = None, **options
        ) -> UpstreamSource:
            write(tmp_path, f'server = "{registry.url}"\n[host."{url}"]\n{settings}')
            read = partial(registry_hosts, [tmp_path], node=NODE)
            return await open_source(
                UpstreamConfig(registry_hosts=read, **options), **({"retries": retries} if retries else {})
            )

        yield Hosts(cache, registry, scripts, open_with)


async def pull(source: UpstreamSource, authorization: str | None = None) -> None:
    """Without `authorization`, pull with the node credential."""
    location = replace(blob(NAME, authorization=authorization), as_node=authorization is None)
    await source.manifest_stat(replace(manifest(NAME, authorization=authorization), as_node=location.as_node))
    assert (await source.stat(location)).size == len(BLOB)
    assert await fetch(source, content(location, len(BLOB)), 1, 9) == BLOB[1:9]


async def test_registry_is_not_asked_for_what_the_cache_has(hosts: Hosts) -> None:
    await pull(await hosts.open())
    assert hosts.cache.asked[-1].target == f"/v2/test/app/blobs/{DIGEST}?ns={NAME}"
    assert not hosts.registry.asked


@pytest.mark.parametrize("status", [304, 400, 401, 403, 404, 405, 412, 416, 429, 500, 503])
async def test_registry_is_asked_after_the_cache_has_failed(hosts: Hosts, status: int) -> None:
    hosts.scripts["cache"] = failing(status)
    source = await hosts.open()
    await source.stat(blob(NAME))
    assert (len(hosts.cache.asked), len(hosts.registry.asked)) == (5 if status == 429 else 1, 1)
    await pull(source)


async def test_cache_is_not_skipped_for_an_occasional_429(hosts: Hosts) -> None:
    hosts.scripts["cache"] = in_turn(*[always(response(429))] * 2, Registry())
    await pull(await hosts.open())
    assert not hosts.registry.asked


async def test_cache_without_head_is_not_skipped(hosts: Hosts) -> None:
    async def only_get(asked: Asked, wire: Wire) -> None:
        await (always(response(405)) if asked.method == "HEAD" else Registry())(asked, wire)

    hosts.scripts["cache"] = only_get
    await pull(await hosts.open())
    assert not hosts.registry.asked


async def test_failing_hosts_get_no_get_after_the_head(hosts: Hosts) -> None:
    hosts.scripts |= {"cache": always(response(502)), "registry": always(response(500))}
    with pytest.raises(UpstreamDown):
        await (await hosts.open(hosts=(NAME,))).manifest_stat(manifest(NAME))
    assert {asked.method for asked in hosts.cache.asked + hosts.registry.asked} == {"HEAD"}


@pytest.mark.parametrize("status", [403, 412])
async def test_refusal_does_not_wait_for_a_busy_cache(hosts: Hosts, status: int) -> None:
    hosts.scripts |= {"cache": always(response(503)), "registry": failing(status)}
    with pytest.raises(UpstreamDenied):
        await (await hosts.open()).manifest(manifest(NAME))
    assert len(hosts.cache.asked) == 1


async def test_busy_cache_is_waited_for_if_no_other_host_helps(hosts: Hosts) -> None:
    hosts.scripts |= {"cache": in_turn(*[always(response(503))] * 2, Registry()), "registry": failing(500)}
    assert (await (await hosts.open()).stat(blob(NAME))).size == len(BLOB)


@pytest.mark.parametrize("is_needed", [False, True], ids=["after a while", "when the registry fails"])
async def test_dead_cache_is_skipped_and_asked_again(hosts: Hosts, *, is_needed: bool) -> None:
    now, hosts.scripts["cache"] = [0.0], reset
    source = await hosts.open(retries=RetryPolicy(clock=lambda: now[0]))
    await pull(source)
    assert len(hosts.cache.asked) == 1
    hosts.scripts["cache"] = Registry()
    if is_needed:
        hosts.scripts["registry"] = failing(500)
    else:
        now[0] += 31
    await pull(source)
    assert len(hosts.cache.asked) == 4


async def test_cache_without_resolve_gets_no_tags(hosts: Hosts) -> None:
    await pull(await hosts.open('capabilities = ["pull"]'))
    assert {"/manifests/" in one.target for one in hosts.registry.asked} == {True}
    assert {"/manifests/" in one.target for one in hosts.cache.asked} == {False}


async def test_option_replaces_the_file(hosts: Hosts) -> None:
    await pull(await hosts.open(registries={NAME: hosts.registry.url}))
    assert not hosts.cache.asked


async def test_cache_that_wants_a_login_is_not_skipped(hosts: Hosts) -> None:
    hosts.scripts["cache"] = Registry(BASIC, {PASSWORD})
    source = await hosts.open()
    with pytest.raises(UpstreamDenied) as refusal:
        await pull(source)
    assert refusal.value.challenge == BASIC
    await pull(source, PASSWORD)
    assert not hosts.registry.asked


@pytest.mark.parametrize("is_located", [False, True], ids=["hosts of the file", "--registry"])
@pytest.mark.parametrize("setting", ["skip_verify = true", 'ca = ["/a"]', 'client = ["/c"]'])
async def test_no_token_server_is_named_until_a_too_trusting_file_is_rewritten(
    hosts: Hosts, open_source, tmp_path: Path, setting: str, *, is_located: bool
) -> None:
    challenge = f'Bearer realm="{hosts.registry.url}/token"'
    hosts.scripts |= {"cache": always(response(404)), "registry": always(response(401, WWW_Authenticate=challenge))}
    mirror = hosts_toml.Mirror(f"https://{NODE.mirror_listener}", hosts.registry.url, registry=NAME)
    current = hosts_toml.install(f'server = "{hosts.registry.url}"\n[host."{hosts.cache.url}"]\n{setting}\n', mirror)
    earlier = current.replace('ca = "../peerd-127.5.0.1.pem"', setting)  # In peerd's own table.
    registries = {NAME: hosts.registry.url} if is_located else {}
    config = UpstreamConfig(registries, registry_hosts=partial(registry_hosts, [tmp_path], node=NODE))
    for text, expected in ((earlier, None), ("[unreadable", None), (hosts_toml.install(earlier, mirror), challenge)):
        if is_located or text != "[unreadable":  # Otherwise the node would not know the registry's address.
            write(tmp_path, text)
            with pytest.raises(UpstreamDenied) as refusal:
                await (await open_source(config)).stat(blob(NAME))
            assert refusal.value.challenge == expected


@pytest.mark.parametrize(
    "text",
    ["", 'ca = "a"', 'skip_verify = true\n[host."https://a"]\nca = "a"', f'[host."https://{NAME}"]\nclient = "c"'],
)
@pytest.mark.parametrize(("name", "folder"), [(NAME, NAME), (NAME, "_default"), ("localhost:1", "localhost:1")])
def test_installed_files_have_no_problems(tmp_path: Path, text: str, name: str, folder: str) -> None:
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "hosts.toml").write_text(text)
    HostsDir(tmp_path).install(RegistryName(folder), f"https://{NODE.mirror_listener}")
    assert not registry_hosts([tmp_path], name, NODE).problems


async def test_cache_with_tokens_gets_the_secret_of_a_pull_and_no_anonymous_token(hosts: Hosts, serve) -> None:
    tokens = TokenServer(accepts=PASSWORD)
    server = await serve(tokens)
    hosts.scripts["cache"] = Registry(f'Bearer realm="{server.url}/token"', {"Bearer token-1"})
    source = await hosts.open(allow=("127.0.0.1:*",))
    with pytest.raises(LoginWanted):
        await source.manifest_stat(replace(manifest(NAME), login=Login(is_new=True, stops_at_challenge=True)))
    await pull(source, f"Bearer {PullToken('1', NAME, PASSWORD).text}")
    assert [one.authorization for one in tokens.asked] == [PASSWORD]
    assert not hosts.registry.asked


async def test_cache_that_wants_no_login_gets_no_credential(hosts: Hosts) -> None:
    hosts.scripts |= {"cache": always(response(404)), "registry": Registry(BASIC, {PASSWORD})}
    await pull(await hosts.open(), PASSWORD)
    assert {one.authorization for one in hosts.cache.asked} == {None}


async def test_untrusted_cache_is_not_skipped(hosts: Hosts, tmp_path: Path) -> None:
    async with upstream(Registry(), ssl=Authority(tmp_path / "authority").server("127.0.0.1")) as cache:
        with pytest.raises(UpstreamUntrusted):
            await pull(await hosts.open(url=f"https://{cache.netloc}"))
    assert not hosts.registry.asked


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_headers_are_not_used_without_credentials_of_the_node(hosts: Hosts, status: int) -> None:
    """Any process on the machine could read what they open. The registry is not asked in the cache's place."""
    hosts.scripts["cache"] = always(response(status))
    source = await hosts.open('header = { x-key = "secret" }')
    with pytest.raises((UpstreamDenied, ContentUnknown)):
        await pull(source)
    assert await source.registries.node_secret(blob(NAME)) is None
    assert {one.headers.get("x-key") for one in hosts.cache.asked} == {None}
    assert not hosts.registry.asked


async def test_a_login_in_a_header_that_is_not_used_is_logged_once(hosts: Hosts, caplog) -> None:
    source = await hosts.open(f'header = {{ authorization = "{PASSWORD}" }}')
    for _ in range(2):
        await pull(source)
    assert caplog.text.count("only with --registry-auth") == 1
    assert PASSWORD not in caplog.text


async def test_headers_are_credentials_of_the_node(hosts: Hosts, tmp_path: Path) -> None:
    auth = write_auths(tmp_path, {})
    hosts.scripts["cache"] = Registry(accepts={PASSWORD})
    source = await hosts.open(f'header = {{ authorization = "{PASSWORD}" }}', auth_file=auth)
    await pull(source)
    assert await source.registries.node_secret(blob(NAME)) is not None
    with pytest.raises(UpstreamDenied):
        await source.stat(blob(NAME))
    assert not hosts.registry.asked


async def test_headers_go_to_no_other_host(hosts: Hosts, tmp_path: Path) -> None:
    auth = write_auths(tmp_path, {})
    hosts.scripts["cache"] = Registry(redirect=f"{hosts.registry.url}/blobs/{DIGEST}")
    await pull(await hosts.open('header = { x-key = "secret" }', auth_file=auth, allow=(hosts.registry.netloc,)))
    assert {one.headers.get("x-key") for one in hosts.cache.asked} == {"secret"}
    assert {one.headers.get("x-key") for one in hosts.registry.asked} == {None}


@pytest.mark.parametrize(
    ("cache", "registry", "error"),
    [(404, 404, ContentUnknown), (404, 500, UpstreamDown), (500, 404, ContentUnknown), (500, 403, UpstreamDenied)],
)
async def test_error_of_two_hosts(hosts: Hosts, cache: int, registry: int, error: type[Exception]) -> None:
    hosts.scripts |= {"cache": failing(cache), "registry": failing(registry)}
    with pytest.raises(error):
        await (await hosts.open()).stat(blob(NAME))


async def test_outage_needs_all_hosts_down(hosts: Hosts) -> None:
    source = await hosts.open()
    hosts.scripts["cache"] = always(response(500))
    assert await source.probe(blob(NAME), 30) is Probed.UP
    hosts.scripts["registry"] = always(response(500))
    assert await source.probe(blob(NAME), 30) is Probed.DOWN


async def test_hosts_of_the_file_are_not_allowed_for_files(hosts: Hosts) -> None:
    source = await hosts.open()
    await pull(source)
    with pytest.raises(UpstreamForbidden):
        await source.stat(FileAtUrl(f"{hosts.cache.url}/v2/test/app/blobs/{DIGEST}", requester=Requester.NODE))


async def test_deny_unlisted_applies_to_hosts_of_the_file(hosts: Hosts) -> None:
    with pytest.raises(UpstreamForbidden):
        await pull(await hosts.open(deny_unlisted=True, allow=(hosts.registry.netloc,)))
    assert not hosts.cache.asked
    assert not hosts.registry.asked
