"""The text of a mirror file. peerd becomes the first host, and all other text is unchanged."""

import tomllib
from collections.abc import Callable

import pytest
import tomlkit
from hypothesis import given, settings
from hypothesis import strategies as st

from app.containerd.mirrors.hosts_toml import (
    HostsTomlRefused,
    Mirror,
    hosts,
    install,
    is_installed,
    node_url,
    rebase,
    remove,
)
from tests.containerd.hosts_texts import hosts_texts

URL = "https://127.5.0.1:61000"
AGAIN = f"{URL}/v2"
MIRRORS = st.builds(
    Mirror,
    st.sampled_from([URL, "https://127.30.0.1:61000"]),
    st.sampled_from([None, "https://ghcr.io", "https://registry-1.docker.io"]),
    st.lists(st.sampled_from(["ca.crt", 'we"ird.crt', "../_default/b.crt"]), max_size=2),
    st.lists(st.tuples(st.just("a.cert"), st.sampled_from(["a.key", "a.cert"])), max_size=2),
    st.sampled_from([None, "ghcr.io", "[::1]:5000"]),
)
MIRROR = Mirror(URL, "https://ghcr.io")
CACHE, ALL_TLS = (
    '[host."https://cache"]\n',
    'ca = "a"\nclient = "c"\nskip_verify = true\nheader = { x-key = "secret" }\n',
)


def test_new_file() -> None:
    assert install("", MIRROR) == (
        '# peerd begins: written by "peerd hosts install", taken out by "peerd hosts restore"; changes in here are lost.\n'
        'capabilities = ["pull", "push"]\n'
        'server = "https://ghcr.io"\n'
        "\n"
        '[host."https://127.5.0.1:61000"]\n'
        'capabilities = ["pull", "resolve"]\n'
        'dial_timeout = "15s"\n'
        'ca = "../peerd-127.5.0.1.pem"\n'
        "\n"
        '[host."https://127.5.0.1:61000".header]\n'
        'Cache-Control = "max-stale=0"\n'
        "\n"
        '[host."https://ghcr.io"]\n'
        "\n"
        '[host."https://127.5.0.1:61000/v2"]\n'
        'capabilities = ["pull", "resolve"]\n'
        'dial_timeout = "15s"\n'
        'ca = "../peerd-127.5.0.1.pem"\n'
        "\n"
        '[host."https://127.5.0.1:61000/v2".header]\n'
        'Cache-Control = "max-stale"\n'
        "\n"
        "# peerd ends.\n"
    )


def test_header_with_registry_name() -> None:
    text = install("", Mirror(URL, "https://quay.io", registry="quay.io"))
    added = tomllib.loads(text)["host"]
    assert [added[url]["header"]["OCI-Namespace"] for url in (URL, AGAIN)] == ["quay.io", "quay.io"]


def test_registry_is_asked_with_the_settings_of_the_server_before_old_tags() -> None:
    settings = {"ca": "ca.crt", "client": [["a.cert", "a.key"]], "skip_verify": True, "header": {"x-team": "a"}}
    original = tomlkit.dumps({"server": "https://corp.example", **settings})
    added = tomllib.loads(install(original, MIRROR))["host"]
    assert list(added) == [URL, "https://corp.example", AGAIN]
    assert added["https://corp.example"] == settings


def test_registry_is_asked_once_for_a_tag_so_that_failed_logins_are_not_repeated() -> None:
    added = tomllib.loads(install("", MIRROR))
    assert (added["capabilities"], added["host"]["https://ghcr.io"]) == (["pull", "push"], {})
    restricted = tomllib.loads(install('capabilities = ["pull", "resolve"]\n', MIRROR))
    assert restricted["host"]["https://ghcr.io"] == {"capabilities": ["pull", "resolve"]}


@pytest.mark.parametrize("original", ["", ALL_TLS, f"{CACHE}{ALL_TLS}", f"{ALL_TLS}{CACHE}{ALL_TLS}"])
def test_peerd_has_its_own_ca_and_no_setting_of_another_host(original: str) -> None:
    added = tomllib.loads(install(original, MIRROR))["host"]
    for table in (added[URL], added[AGAIN]):
        assert set(table) == {"capabilities", "dial_timeout", "ca", "header"}
        assert table["ca"] == "../peerd-127.5.0.1.pem"
        assert "x-key" not in table["header"]


NEVER, ALWAYS = {"Cache-Control": "max-stale=0"}, {"Cache-Control": "max-stale"}
ONLY_ERRORS = {"Cache-Control": "max-stale=1"}
OWN_HOST = 'server = "https://a"\n[host."https://a"]\n'


@pytest.mark.parametrize(
    ("original", "mirror", "expected"),
    [
        pytest.param(OWN_HOST, MIRROR, {URL: NEVER, "https://a": {}, AGAIN: ALWAYS}, id="the server is a host"),
        pytest.param(f'{OWN_HOST}capabilities = ["pull"]\n', MIRROR, {URL: {}, "https://a": {}}, id="but not for tags"),
        pytest.param('capabilities = ["pull"]\n', MIRROR, {URL: NEVER, AGAIN: ALWAYS}, id="a server without tags"),
        pytest.param("", Mirror(URL, "https://[fd00::1]"), {URL: {}}, id="unreadable for containerd 1.6"),
        pytest.param("", Mirror(URL, None), {URL: NEVER, AGAIN: ONLY_ERRORS}, id="_default"),
        pytest.param(
            '[host."https://a"]\n',
            Mirror(URL, None),
            {URL: NEVER, "https://a": {}, AGAIN: ONLY_ERRORS},
            id="_default with a mirror",
        ),
    ],
)
def test_old_tags_come_after_the_registry(original: str, mirror: Mirror, expected: dict[str, dict[str, str]]) -> None:
    added = tomllib.loads(install(original, mirror))["host"]
    assert [(url, host.get("header", {})) for url, host in added.items()] == list(expected.items())


def test_original_text_is_unchanged() -> None:
    original = (
        "# Managed by the platform team.\n"
        'server = "https://proxy.example" # not the registry itself\n'
        "\n"
        "# Our cache,\n"
        "# in each zone.\n"
        '[host."https://cache.example"]\n'
        '  capabilities = ["pull"] # no tags\n'
        '  ca = "/etc/ssl/corp.pem"\n'
        '  [host."https://cache.example".header]\n'
        '    authorization = "Basic eDp5"\n'
    )
    before, comment, after = original.partition("# Our cache,\n")
    installed = install(original, MIRROR)
    assert installed.startswith(before + "# peerd begins")
    assert f"# peerd ends.\n{comment}{after}# peerd begins" in installed
    assert hosts(installed) == [URL, "https://cache.example", "https://proxy.example", AGAIN, "https://proxy.example"]


@settings(deadline=None)
@given(hosts_texts(), MIRRORS, MIRRORS)
def test_install_can_be_reverted_repeated_and_replaced(text: str, first: Mirror, second: Mirror) -> None:
    once = install(text, first)
    assert remove(once) == text
    assert install(once, first) == once
    assert install(once, second) == install(text, second)


@settings(deadline=None)
@given(hosts_texts(), MIRRORS)
def test_peerd_is_first_and_other_settings_are_unchanged(text: str, mirror: Mirror) -> None:
    before, after = tomllib.loads(text), tomllib.loads(install(text, mirror))
    added = after["host"].pop(mirror.url)
    assert added["capabilities"] == ["pull", "resolve"]
    assert hosts(install(text, mirror))[0] == mirror.url
    if "server" not in before:
        assert after.pop("server", None) == mirror.server
    if "capabilities" not in before:
        assert after.pop("capabilities", ["pull", "push"]) == ["pull", "push"]
    for key, value in (("ca", list(mirror.ca)), ("client", [list(pair) for pair in mirror.client])):
        if key not in before and value:
            assert after.pop(key) == value
    for url in after["host"].keys() - before.get("host", {}).keys():
        assert url in (f"{mirror.url}/v2", before.get("server", mirror.server)) or str(mirror.registry) in url
        del after["host"][url]
    if "host" not in before:
        assert after.pop("host") == {}
    assert after == before


BEGIN, END = install("", MIRROR).splitlines(keepends=True)[0], "# peerd ends.\n"


@settings(deadline=None)
@given(st.lists(st.sampled_from([BEGIN, END, "# other\n", "ca = 1\n"]).map(str), max_size=5).map("".join))
def test_stray_markers_do_not_affect_other_lines(text: str) -> None:
    if text.count("ca = 1") > 1:
        text = text.replace("ca = 1\n", "", text.count("ca = 1") - 1)
    rest = remove(text)
    assert not is_installed(rest)
    assert remove(install(rest, MIRROR)) == rest


@pytest.mark.parametrize(
    "edit",
    [
        pytest.param(lambda text: text.replace("\n", "\r\n"), id="Windows line ends"),
        pytest.param(lambda text: text.replace("\n", " \n"), id="spaces at line ends"),
        pytest.param(lambda text: "".join(f"\t{line}" for line in text.splitlines(keepends=True)), id="indented"),
        pytest.param(lambda text: text.removesuffix("\n"), id="no last line end"),
        pytest.param(lambda text: f"\ufeff{text}", id="byte-order mark"),
    ],
)
@pytest.mark.parametrize("original", ["", 'server = "https://ghcr.io"\n', 'server = "https://ghcr.io"'])
def test_block_is_removed_after_edit(original: str, edit: Callable[[str], str]) -> None:
    saved = edit(install(original, MIRROR))
    assert is_installed(saved)
    assert tomllib.loads(remove(saved)) == tomllib.loads(original)
    assert "peerd" not in remove(saved)


def test_marker_within_line_is_ignored() -> None:
    text = f'x = "1" {BEGIN}y = 1 {END}'
    assert remove(text) == text


def test_existing_host_with_same_url_is_kept() -> None:
    text = f'[host."{URL}"]\ncapabilities = ["pull"]\n'
    assert install(text, MIRROR) == text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        pytest.param("server = \n", "not TOML", id="invalid TOML"),
        pytest.param("host = {}\n", r'\[host\."https://…"\]', id="hosts in an inline table"),
        pytest.param('host."https://a".skip_verify = true\n', r'\[host\."https://…"\]', id="a host as a dotted key"),
        pytest.param('host = "https://a"\n', "not a table", id="hosts that are not a table"),
    ],
)
def test_unsupported_files_are_refused_with_advice(text: str, reason: str) -> None:
    with pytest.raises(HostsTomlRefused, match=reason):
        install(text, MIRROR)


def test_rebase_of_relative_paths() -> None:
    text = (
        "# Kept.\n"
        'ca = "corp.pem" # kept as well\n'
        'client = [["a.cert", "/etc/a.key"]]\n'
        '[host."https://cache.example"]\n'
        'ca = ["one.pem", "/etc/two.pem"]\n'
    )
    assert rebase(text, "../_default/") == (
        "# Kept.\n"
        'ca = "../_default/corp.pem" # kept as well\n'
        'client = [["../_default/a.cert", "/etc/a.key"]]\n'
        '[host."https://cache.example"]\n'
        'ca = ["../_default/one.pem", "/etc/two.pem"]\n'
    )


def test_rebase_without_relative_paths() -> None:
    text = 'server="https://a"   # odd   spacing\n[host."https://b"]\nca="/x"\n'
    assert rebase(text, "../_default/") == text


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("127.0.0.1", "http://127.0.0.1:5000"),
        pytest.param("0.0.0.0", "http://127.0.0.1:5000", id="all addresses"),
        pytest.param("::1", "http://localhost:5000", id="localhost, because containerd 1.6 cannot read brackets"),
        pytest.param("::", "http://localhost:5000", id="all addresses of IPv6"),
        ("10.1.2.3", "http://10.1.2.3:5000"),
        ("node.example", "http://node.example:5000"),
    ],
)
def test_node_url(host: str, url: str) -> None:
    assert node_url(host, 5000) == url
