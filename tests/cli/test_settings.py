"""Sources of options, their precedence, and errors about invalid ones."""

import re
from pathlib import Path

import pytest

from app.settings import Address, JoinTarget, SettingsError, distributions, load_settings, misspelt_variables
from peerd_gossip.filters.bloom import FP_RATE_MAX

LOOPBACK = {"peer_addr": "127.0.0.1:0", "gossip_addr": "127.0.0.1:0", "membership": "static"}


@pytest.fixture
def pem(tmp_path: Path) -> str:
    path = tmp_path / "some.pem"
    path.write_text("not read by settings")
    return str(path)


def error_of(command_line: dict[str, object], environ: dict[str, str] | None = None) -> str:
    with pytest.raises(SettingsError) as caught:
        load_settings(command_line, environ or {})
    return str(caught.value)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return tmp_path / "peerd.yaml"


def test_command_line_precedes_environment_and_file(config: Path) -> None:
    config.write_text("tag-ttl: 1s\nconsent-ttl: 1s\ndrain-timeout: 1s\nmirror_timeout: 9\n")
    environ = {"PEERD_TAG_TTL": "2s", "PEERD_CONSENT_TTL": "2s", "PEERD_CONFIG": str(config)}
    settings = load_settings({"tag_ttl": "3s"}, environ)
    assert (settings.tag_ttl, settings.consent_ttl, settings.drain_timeout, settings.mirror_timeout) == (3, 2, 1, 9)


def test_all_notations_of_lists_are_equal(config: Path) -> None:
    expected = (JoinTarget("a", 1), JoinTarget("b", None))
    insecure: dict[str, object] = {**LOOPBACK, "insecure_peers": True}
    assert load_settings({**insecure, "join": ("a:1", "b")}, {}).join == expected
    assert load_settings(insecure, {"PEERD_JOIN": " a:1  b "}).join == expected
    for text in ("join: [a:1, b]", "join: a:1 b", "join:\n- a:1\n- b\n"):
        config.write_text(text)
        assert load_settings({**insecure, "config": config}, {}).join == expected


def test_flag_can_be_turned_off(config: Path) -> None:
    config.write_text("prefetch: no\npull-through: on\n")
    settings = load_settings({"config": config, "pull_through": False}, {"PEERD_PREFETCH": "true"})
    assert settings.prefetch
    assert not settings.pull_through


def test_empty_values_are_ignored(config: Path) -> None:
    config.write_text("zone:\ncache-size: ~\nupload-limit: null\n")
    settings = load_settings({"config": config, "join": (), "tag_ttl": None}, {"PEERD_ZONE": "", "PEERD_CONFIG": ""})
    assert (settings.zone, settings.cache_size, settings.upload_limit) == (None, 10 * 2**30, None)


def test_yaml_booleans_and_numbers_can_be_names(config: Path) -> None:
    config.write_text("zone: no\nnode-name: 0017\n")
    settings = load_settings({"config": config}, {})
    assert (settings.zone, settings.node_name) == ("no", "0017")


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("cache_size", "10 parrots", "e.g. 64MiB or 10GiB"),
        ("tag_ttl", "soon", "e.g. 30s"),
        ("http_addr", "5000", "127.0.0.1:5000"),
        ("http_addr", "6110", "use 127.0.0.1:6110"),
        ("http_addr", "http://127.0.0.1:6110", "omit its scheme"),
        ("upstream_allow", "10.0.0.1/8", "is not a network: 10.0.0.1/8 has host bits set"),
        ("upstream_allow", "10.0.0.0/33", "is not a network"),
        ("http_addr", "localhost:http", "a port that is not a number"),
        ("cache_dir", "~no-such-user/cache", "home directory"),
        ("membership", "sref", "serf, static or dns"),
        ("max_uploads", "0", "greater than or equal to 1"),
        ("chunk_size", "20GiB", "less than or equal to"),
        ("prefetch", "maybe", "true or false"),
        ("prepare", "nginx", "names no registry"),
        ("prepare", "ghcr.io/acme/app:1", "a tag"),
        ("share_filter", "(", "a regular expression"),
        ("registry", "example.local", "NAME=URL"),
        ("tls_ca", "/nowhere/ca.crt", "file that exists"),
    ],
)
def test_invalid_value_error_has_source_and_expected_format(name: str, value: str, expected: str, config: Path) -> None:
    option, variable = "--" + name.replace("_", "-"), f"PEERD_{name.upper()}"
    config.write_text(f"{option[2:]}: '{value}'\n")
    places: list[tuple[str, dict[str, object], dict[str, str]]] = [
        ("on the command line", {name: value}, {}),
        (f"environment variable {variable}", {}, {variable: value}),
        (f"key {option[2:]} in {config}", {"config": config}, {}),
    ]
    for place, command_line, environ in places:
        message = error_of(command_line, environ)
        assert message.startswith(f"{option}: {value!r} ")
        assert place in message
        assert expected in message


@pytest.mark.parametrize(("name", "text"), [("hosts", "docker.io,ghcr.io"), ("join", "a:7946,b:7946")])
def test_error_about_a_list_with_commas_names_the_separator(name: str, text: str) -> None:
    assert error_of({}, {f"PEERD_{name.upper()}": text}).endswith("; separate several with spaces, not commas")
    assert error_of({name: (text,)}).endswith("; repeat the option for several")


def test_tilde_is_the_home_folder(tmp_path: Path, pem: str, monkeypatch: pytest.MonkeyPatch, config: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    config.write_text("cache-dir: ~/cache\nupstream-ca: ~/some.pem\n")
    settings = load_settings({"config": config}, {"PEERD_CONTAINERD_SOCKET": "~/c.sock"})
    assert (settings.cache_dir, settings.containerd_socket) == (tmp_path / "cache", tmp_path / "c.sock")
    assert str(settings.upstream_ca) == pem


@pytest.mark.parametrize(("key", "lines"), [("tag-ttl", ["3"]), ("tag_ttl", ["3"]), ("consent-ttl", [])])
def test_repeated_key_is_reported(key: str, lines: list[str], caplog: pytest.LogCaptureFixture, config: Path) -> None:
    config.write_text(f"tag-ttl: 1s\nzone: a\n{key}: 2s\n")
    load_settings({"config": config}, {})
    assert re.findall(r"line (\d+) repeats it", caplog.text) == lines


@pytest.mark.parametrize(
    ("text", "level"), [("INFO", "info"), ("Warning", "warning"), ("warn", "warning"), ("WARN", "warning")]
)
def test_words_are_accepted_in_any_case(text: str, level: str) -> None:
    settings = load_settings({"log_format": "JSON"}, {"PEERD_LOG_LEVEL": text})
    assert (settings.log_level, settings.log_format) == (level, "json")


@pytest.mark.parametrize(
    ("config", "socket"),
    [
        ("/etc/k0s/containerd.toml", "/run/k0s/containerd.sock"),
        ("/var/snap/microk8s/current/args/containerd.toml", "/var/snap/microk8s/common/run/containerd.sock"),
    ],
)
def test_containerd_of_distribution_is_found(config: str, socket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(distributions, "_exists", lambda path: path == config)
    settings = load_settings({}, {})
    assert (str(settings.containerd_config), str(settings.containerd_socket)) == (config, socket)


def test_one_line_per_invalid_value() -> None:
    message = error_of({"cache_size": "x", "peer_addr": "y"}, {"PEERD_TAG_TTL": "z"}).splitlines()
    assert sorted(line.partition(":")[0] for line in message) == ["--cache-size", "--peer-addr", "--tag-ttl"]


def test_unknown_key_suggests_the_nearest_option(config: Path) -> None:
    config.write_text("cache-sise: 10GiB\nxyzzy: 1\n")
    near, unknown = error_of({"config": config}).splitlines()
    assert "cache-sise" in near
    assert "did you mean cache-size?" in near
    assert "xyzzy" in unknown


@pytest.mark.parametrize("text", ["registry: {a.example: http://b}", "registry:\n- a.example: http://b"])
def test_colon_instead_of_equals_sign(text: str, config: Path) -> None:
    config.write_text(text)
    fault = f"key registry in {config}: the value is neither text nor a list of texts; expected NAME=URL, e.g. "
    assert error_of({"config": config}).startswith(fault)
    assert "\n" not in error_of({"config": config})


def test_misspelt_variables_are_reported() -> None:
    environ = {
        "PEERD_CACHESIZE": "10GiB",
        "PEERD_LOG_LEVLE": "debug",
        "PEERD_ZONE": "a",
        "PEERD_NODE": "http://127.0.0.1:5000",
        "PEERD_PORT": "tcp://10.0.0.1:80",
        "PEERD_SERVICE_HOST": "10.0.0.1",
        "PEERD_MEMBERS_SERVICE_PORT": "5002",
        "HOME": "/root",
    }
    messages = list(misspelt_variables(environ))
    assert [message.rpartition(" ")[2] for message in messages] == ["PEERD_CACHE_SIZE?", "PEERD_LOG_LEVEL?"]


@pytest.mark.parametrize("text", ["- a\n- b\n", "just words", "a: [", "a: 'b"])
def test_unreadable_file_is_named(text: str, tmp_path: Path, config: Path) -> None:
    config.write_text(text)
    assert str(config) in error_of({"config": config})
    assert "cannot be read" in error_of({"config": tmp_path / "absent.yaml"})


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_with_a_byte_order_mark_is_read(encoding: str, config: Path) -> None:
    config.write_text("# Größe\r\ncache-size: 20GiB\r\n", encoding=encoding, newline="")
    assert load_settings({"config": config}, {}).cache_size == 20 * 2**30


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        pytest.param("# Größe\n".encode("cp1252"), "it is not saved as UTF-8", id="legacy encoding"),
        pytest.param(b"zone: a\0\n", "control character #x00", id="control character"),
        pytest.param(b"zone: a\n\tjoin: b\n", "line 2, column 1: ", id="tab"),
        pytest.param(
            b"hosts: [docker.io\nzone: a\n", "line 2, column 5: while parsing a flow sequence", id="open list"
        ),
        pytest.param(b"zone: a\n---\nzone: b\n", "found another document", id="two documents"),
        pytest.param(b"[" * 10_000, "nested too deeply", id="deep nesting"),
    ],
)
def test_unreadable_file_error_is_one_line_with_the_cause(content: bytes, fault: str, config: Path) -> None:
    config.write_bytes(content)
    message = error_of({"config": config})
    assert message.startswith(f"--config {config}: cannot be read: ")
    assert fault in message
    assert "\n" not in message


class TestPeersWithoutTls:
    def test_accepted_if_all_listeners_are_on_loopback(self) -> None:
        settings = load_settings({**LOOPBACK, "insecure_peers": True}, {})
        assert not settings.alone
        assert settings.tls is None

    @pytest.mark.parametrize("name", ["http_addr", "metrics_addr", "peer_addr", "gossip_addr", "serf_bind"])
    def test_refused_if_a_listener_is_not_on_loopback(self, name: str) -> None:
        message = error_of({**LOOPBACK, "insecure_peers": True, name: "0.0.0.0:1234"})
        assert message.startswith("--insecure-peers requires every listener on loopback")
        assert f"--{name.replace('_', '-')} is 0.0.0.0:1234" in message

    def test_serfs_default_address_is_checked(self) -> None:
        assert "--serf-bind is 0.0.0.0:7946" in error_of({**LOOPBACK, "membership": "serf", "insecure_peers": True})
        load_settings({**LOOPBACK, "membership": "serf", "insecure_peers": True, "serf_bind": "127.0.0.1:7946"}, {})

    def test_cannot_be_combined_with_tls(self, pem: str) -> None:
        assert "cannot be combined" in error_of(
            {**LOOPBACK, "insecure_peers": True, "tls_ca": pem, "tls_cert": pem, "tls_key": pem}
        )


class TestTrust:
    def test_three_tls_files_enable_peers(self, pem: str) -> None:
        settings = load_settings({"tls_ca": pem, "tls_cert": pem, "tls_key": pem, "join": ("b",)}, {})
        assert settings.tls is not None
        assert not settings.alone

    @pytest.mark.parametrize("given", [["tls_ca"], ["tls_cert", "tls_key"], ["tls_ca", "tls_key"]])
    def test_missing_tls_files_are_named(self, given: list[str], pem: str) -> None:
        missing = {"tls_ca", "tls_cert", "tls_key"} - set(given)
        message = error_of(dict.fromkeys(given, pem))
        assert all(f"--{name.replace('_', '-')}" in message.partition(":")[2] for name in missing)

    def test_node_without_tls_files_is_alone(self) -> None:
        assert load_settings({}, {}).alone


def test_serf_agent_token_requires_its_address() -> None:
    token: dict[str, object] = {"serf_rpc_auth_file": __file__}
    assert "also give the agent's address as --serf-rpc-addr" in error_of(token)
    assert load_settings({**token, "serf_rpc_addr": "127.0.0.1:7373"}, {}).serf_rpc_auth_file == Path(__file__)


def test_default_join_port_depends_on_membership(pem: str) -> None:
    tls: dict[str, object] = {"tls_ca": pem, "tls_cert": pem, "tls_key": pem, "join": ("b", "c:1")}
    serf = load_settings({**tls, "membership": "serf"}, {}).join_addresses
    static = load_settings({**tls, "membership": "static"}, {}).join_addresses
    assert serf == (Address("b", 7946), Address("c", 1))
    assert static == (Address("b", 5002), Address("c", 1))


@pytest.mark.parametrize(("text", "rate"), [("0.1", FP_RATE_MAX), ("0.5", FP_RATE_MAX), ("0.05", 0.05)])
def test_filters_that_other_nodes_would_ignore_are_avoided(text: str, rate: float) -> None:
    assert load_settings({"filter_fp_rate": text}, {}).filter_fp_rate == rate


@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ({"join": ("node-b:7946",)}, "^--join node-b:7946 needs peers"),
        ({**LOOPBACK, "membership": "dns", "insecure_peers": True}, "--join NAME"),
        ({"metrics_addr": "127.0.0.1:5000"}, "--http-addr and --metrics-addr are both"),
        ({"registry": ("example.local=http://a", "example.local=http://b")}, r"example\.local twice"),
        ({"cache_size": "512KiB"}, "^--cache-size 512KiB is smaller than one chunk"),
    ],
)
def test_conflicting_options_are_refused(options: dict[str, object], pattern: str) -> None:
    assert re.search(pattern, error_of(options))


def test_advertised_host_is_one_address() -> None:
    assert load_settings({"peer_addr": "127.0.0.3:5001"}, {}).advertise_host == "127.0.0.3"
    assert load_settings({}, {}).advertise_host != "0.0.0.0"
