"""The kubelet's credential providers. The expected values follow `pkg/credentialprovider` of Kubernetes."""

import asyncio
import os
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path

import pytest

from app.errors import LoginDenied, NodeNotLoggedIn, UpstreamDenied
from app.upstream.auth.credentials import Credential
from app.upstream.auth.provider_protocol import PluginResponse, credentials_for, matches
from app.upstream.auth.providers import (
    CURRENT_SECONDS_MIN,
    FAULT_SECONDS,
    PAUSE_SECONDS,
    Provided,
    Providers,
    usable_providers,
)
from tests.support.providers import API_VERSION, Plugin, configuration, entry, response
from tests.support.waiting import until
from tests.upstream.reading import VirtualTime
from tests.upstream.registry import BLOB, Registry, TokenServer, basic, blob, configured, of_node

IMAGE = ["example.local/test/app"]
PASSWORDS = {"*.local": "password"}
CHALLENGE = 'Basic realm="x"'


@pytest.fixture
def plugin(tmp_path: Path) -> Plugin:
    plugin = Plugin(tmp_path, "*.local")
    plugin.prints(response(PASSWORDS))
    return plugin


def opened(plugin: Plugin, time: VirtualTime) -> AbstractAsyncContextManager[Providers]:
    return Providers.open(plugin.config, plugin.folder, time)


@pytest.mark.parametrize(
    ("pattern", "image", "is_match"),
    [
        ("*.dkr.ecr.*.amazonaws.com", "1.dkr.ecr.eu-west-1.amazonaws.com/app", True),
        ("*.dkr.ecr.*.amazonaws.com", "1.dkr.ecr.eu-west-1.amazonaws.com.example/app", False),
        ("*.io", "eu.gcr.io/app", False),
        ("*.gcr.io", "gcr.io/app", False),
        ("app*.k8s.*", "apps.k8s.io/app", True),
        ("r.test", "r.test:5000/app", False),
        ("r.test:443", "r.test/app", False),
        ("r.test:5000/team", "r.test:5000/team/app", True),
        ("r.test/team", "r.test/team-b/app", True),
        ("r.test/team/", "r.test/team-b/app", False),
        ("r.test/*", "r.test/app", False),
    ],
)
def test_patterns(pattern: str, image: str, is_match: bool) -> None:
    assert matches(pattern, image) is is_match


@pytest.mark.parametrize(
    ("image", "passwords"),
    [("r.test/team/app", "cba"), ("s.test/app", "a"), ("docker.io/library/app", "d"), ("r.example/app", "")],
)
def test_most_specific_password_comes_first(image: str, passwords: str) -> None:
    first = {"*.test": "a", "r.test/team": "c", "*.*.*": "e", "r.*": ""}
    second = {"https://r.test/v2/": "b", "https://index.docker.io/v1/": "d"}
    responses = [PluginResponse.parse(response(one).encode()) for one in (first, second)]
    assert [one.password for one in credentials_for(image, responses)] == list(passwords)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("5000ns", 5e-6), ("1us2\u00b5s3\u03bcs", 6e-6), ("1m5ms", 60.005), ("+.5h", 1800), ("-1m1.s", -61)],
)
def test_durations(text: str, seconds: float) -> None:
    assert PluginResponse.parse(response({}, cacheDuration=text).encode()).cache_duration == pytest.approx(seconds)


class TestConfiguration:
    YAML = f"""\
kind: CredentialProviderConfig
providers:
  - name: first
    apiVersion: {API_VERSION}
    matchImages: ["*.local"]
    defaultCacheDuration: 1h30m0s
    args:
    laterField: 1
---
"""

    @pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
    def test_directory(self, tmp_path: Path, encoding: str) -> None:
        (tmp_path / "2.json").write_text(configuration(entry("r.test")), encoding)
        (tmp_path / "1.yaml").write_text(self.YAML, encoding, newline="\r\n")
        (tmp_path / "1.yaml.bak").write_text("{")
        found = [(one.name, one.default_cache_duration) for one in usable_providers(tmp_path)]
        assert found == [("first", 5400), ("plugin", 600)]

    def test_provider_that_needs_a_pod_is_skipped(self, plugin: Plugin, caplog: pytest.LogCaptureFixture) -> None:
        needs = {"required": True, "optional": False}
        entries = (entry("r.test", name=one, tokenAttributes={"requireServiceAccount": needs[one]}) for one in needs)
        plugin.config.write_text(configuration(*entries))
        assert [one.name for one in usable_providers(plugin.config)] == ["optional"]
        assert "service account token: required" in caplog.text

    @pytest.mark.parametrize(
        ("text", "fault"),
        [
            (None, "cannot be read: No such file"),
            ("", "it is not an object"),
            ("a: b\nc: s3cret: d", "not valid YAML or JSON at line 2"),
            ("kind: KubeletConfiguration", "kind: Input should be 'CredentialProviderConfig'"),
            (configuration(), "configures no provider"),
            (configuration(entry("*.local", name="../plugin")), "providers.0.name"),
            (configuration(entry("*.local", env=["KEY=s3cret"])), "providers.0.env.0"),
            (configuration(entry("*.local", defaultCacheDuration="soon")), "is not a duration"),
            (configuration(entry("*.local", tokenAttributes={"requireServiceAccount": True})), "service account"),
            (configuration(entry("*.local", name="absent")), "absent is missing or not executable"),
        ],
        ids=lambda _: "",  # The name of `tmp_path` would have the secret.
    )
    async def test_fault(self, plugin: Plugin, time: VirtualTime, text: str | None, fault: str) -> None:
        plugin.config.unlink()
        if text is not None:
            plugin.config.write_text(text)
        async with opened(plugin, time) as providers:
            (found,) = providers.faults()
        assert fault in found
        assert "s3cret" not in found


class TestRuns:
    async def test_input(self, tmp_path: Path, time: VirtualTime, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("A", "inherited")
        monkeypatch.setenv("B", "inherited")
        plugin = Plugin(tmp_path, "*.local", args=["a b", "$A"], env=[{"name": "B", "value": "set"}])
        plugin.runs('echo "$1,$2,$A,$B" >seen')
        async with opened(plugin, time) as providers:
            await providers.renew(["other.test/app"])
            await providers.renew(["mirror.test/app", *IMAGE])
        assert plugin.requests() == [
            {"kind": "CredentialProviderRequest", "apiVersion": API_VERSION, "image": IMAGE[0]}
        ]
        assert (tmp_path / "seen").read_text() == "a b,$A,inherited,set\n"

    @pytest.mark.parametrize(("key_type", "runs"), [("Image", 3), ("Registry", 2), ("Global", 1)])
    async def test_cache_key(self, plugin: Plugin, time: VirtualTime, key_type: str, runs: int) -> None:
        plugin.prints(response(PASSWORDS, cacheKeyType=key_type))
        async with opened(plugin, time) as providers:
            await asyncio.gather(*(providers.renew([one]) for one in ("a.local/x", "a.local/y", "b.local/x") * 2))
        assert len(plugin.requests()) == runs

    @pytest.mark.parametrize(
        ("duration", "seconds", "runs"),
        [(None, 599, 1), (None, 601, 2), ("6h0m0s", 21599, 1), ("5s", 6, 2), ("0s", 0, 2), ("-3h", 0, 2)],
    )
    async def test_cache_duration(
        self, plugin: Plugin, time: VirtualTime, duration: str | None, seconds: int, runs: int
    ) -> None:
        plugin.prints(response(PASSWORDS, cacheDuration=duration))
        async with opened(plugin, time) as providers:
            await providers.renew(IMAGE)
            time.now += seconds
            await providers.renew(IMAGE)
            assert providers.cached(IMAGE).are_current
        assert len(plugin.requests()) == runs

    @pytest.mark.parametrize(
        ("script", "fault"),
        [
            pytest.param("echo s3cret; echo s3cret >&2; exit 3", "fails with exit status 3", id="status"),
            pytest.param("echo s3cret", "prints no CredentialProviderResponse", id="text"),
            pytest.param("yes s3cret | head -c 9000000", "prints more than 262144 bytes", id="flood"),
            pytest.param(f"echo '{response({}, cacheKeyType='s3cret')}'", "cacheKeyType", id="key type"),
            pytest.param(f"echo '{response({}, apiVersion='s3cret')}'", "apiVersion is not", id="version"),
        ],
    )
    async def test_failure_and_recovery(self, plugin: Plugin, time: VirtualTime, script: str, fault: str) -> None:
        async with opened(plugin, time) as providers:
            await providers.renew(IMAGE)
            time.now += 601
            plugin.runs(script)
            await providers.renew(IMAGE)
            await providers.renew(["example.local/other"])
            assert not list(providers.faults())
            providers.note_needed(IMAGE)
            providers.note_needed(["example.local/other"])
            (found,) = providers.faults()
            assert fault in found
            assert "s3cret" not in found
            assert "test/app" not in found
            assert len(plugin.requests()) == 2
            assert providers.cached(IMAGE) == Provided((Credential("me", "password"),), are_current=False)

            plugin.prints(response(PASSWORDS))
            time.now += PAUSE_SECONDS
            await providers.renew(IMAGE)
            assert not list(providers.faults())

    async def test_hang_is_a_fault(self, plugin: Plugin, time: VirtualTime) -> None:
        plugin.runs("sleep 600")
        async with opened(plugin, time) as providers:
            providers.note_needed(IMAGE)
            await providers.renew(IMAGE)
            await until(lambda: "does not finish within 20 s" in "".join(providers.faults()))
            time.now += FAULT_SECONDS
            assert not list(providers.faults())

    async def test_failure_is_no_fault_if_another_plugin_has_a_password(
        self, plugin: Plugin, time: VirtualTime
    ) -> None:
        plugin.config.write_text(configuration(entry("*.local", args=["fail"]), entry("*.local")))
        plugin.runs(f"[ $# = 0 ] && echo '{response(PASSWORDS)}'")
        async with opened(plugin, time) as providers:
            providers.note_needed(IMAGE)
            await providers.renew(IMAGE)
            assert len(plugin.requests()) == 2
            assert not list(providers.faults())


class TestLogins:
    @pytest.mark.parametrize("is_public", [True, False])
    @pytest.mark.parametrize(
        "script",
        ["exit 1", f"echo '{response({})}'", f"echo '{response({'other.local': 'password'})}'"],
        ids=["status", "no password", "password for another registry"],
    )
    async def test_failure_is_a_fault_only_if_a_password_is_needed(
        self, plugin: Plugin, serve: Callable, open_source: Callable, script: str, is_public: bool
    ) -> None:
        plugin.runs(script)
        server = await serve(Registry(CHALLENGE, None if is_public else set()))
        source = await open_source(plugin.added_to(configured(server.port)))
        with nullcontext() if is_public else pytest.raises(NodeNotLoggedIn):
            await source.stat(of_node(blob("example.local")))
        await source.registries.renew_login(blob("example.local"))
        faults = [one.partition(":")[0] for one in source.providers.faults()]
        assert faults == ([] if is_public else ["no password for example.local"])

    async def test_no_request_waits_for_a_plugin(self, plugin: Plugin, serve: Callable, open_source: Callable) -> None:
        os.mkfifo(output := plugin.folder / "output")
        plugin.runs("cat output")
        server = await serve(Registry(CHALLENGE, {basic("pod"), basic("me")}))
        source = await open_source(plugin.added_to(configured(server.port)))
        for repository in ("test/app", "test/other"):
            with pytest.raises(NodeNotLoggedIn) as refusal:
                await source.stat(of_node(blob("example.local", repository)))
            assert refusal.value.status == 401
        assert (await source.stat(blob("example.local", authorization=basic("pod")))).size == len(BLOB)
        assert not list(source.providers.faults())

        await asyncio.to_thread(output.write_text, response(PASSWORDS, cacheKeyType="Image"))
        await source.registries.renew_login(blob("example.local"))
        assert (await source.stat(of_node(blob("example.local")))).size == len(BLOB)
        assert len(plugin.requests()) == 1

    async def test_only_a_current_password_can_be_refused(
        self, plugin: Plugin, serve: Callable, open_source: Callable, time: VirtualTime
    ) -> None:
        plugin.prints(response(PASSWORDS, cacheDuration="1s"))
        server = await serve(Registry(CHALLENGE, set()))
        source = await open_source(plugin.added_to(configured(server.port)))
        await source.registries.renew_login(blob("example.local"))
        for kind in (LoginDenied, NodeNotLoggedIn):
            server.asked.clear()
            with pytest.raises(UpstreamDenied) as refusal:
                await source.stat(of_node(blob("example.local")))
            assert (refusal.type, server.asked[-1].authorization) == (kind, basic("me"))
            time.now += CURRENT_SECONDS_MIN

    async def test_missing_password_is_no_login_and_hides_no_revoked_secret(
        self, plugin: Plugin, serve: Callable, open_source: Callable, auth: Path
    ) -> None:
        plugin.runs("exit 1")
        server = await serve(Registry(CHALLENGE, set()))
        for file, kind in ((None, NodeNotLoggedIn), (auth, LoginDenied)):
            source = await open_source(plugin.added_to(configured(server.port, file)))
            with pytest.raises(UpstreamDenied) as refusal:
                await source.stat(of_node(blob("example.local")))
            assert refusal.type is kind
            assert await source.registries.can_log_in(blob("example.local")) is bool(file)

    async def test_password_follows_an_expired_secret_and_is_not_the_clients(
        self, plugin: Plugin, serve: Callable, open_source: Callable, auth: Path
    ) -> None:
        plugin.prints(response(PASSWORDS, "cloud"))
        tokens = await serve(TokenServer(accepts=basic("cloud")))
        server = await serve(Registry(f'Bearer realm="{tokens.url}/token"', {"Bearer token-2"}))
        source = await open_source(plugin.added_to(configured(server.port, auth)))
        await source.registries.renew_login(blob("example.local"))
        assert (await source.stat(of_node(blob("example.local")))).size == len(BLOB)
        with pytest.raises(UpstreamDenied):
            await source.stat(blob("example.local"))
        assert [one.authorization for one in tokens.asked] == [basic("me"), basic("cloud"), None]
