"""Which TLS settings containerd's mirror files have for a registry."""

from pathlib import Path

import pytest

from app.containerd.mirrors.servers import registry_tls
from app.settings.registry_hosts import RegistryTls
from tests.containerd.folders import write_files

ENTRY = "first/reg.test"
FILE = f"{ENTRY}/hosts.toml"
MIRROR = '\n[host."https://mirror.test"]\nca = "mirror.pem"\nskip_verify = true\n'


def found(folder: Path, files: dict[str, str | bytes], name="reg.test", host="reg.test", port=443) -> RegistryTls:
    write_files(folder, files)
    return registry_tls([folder / "first", folder / "second"], name, host, port)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        pytest.param({}, [], id="no folder"),
        pytest.param({FILE: 'ca = "/etc/a.pem"'}, ["/etc/a.pem"], id="absolute"),
        pytest.param({FILE: 'ca = ["a.pem", "../b.pem"]'}, [f"{ENTRY}/a.pem", "first/b.pem"], id="relative"),
        pytest.param({FILE: 'CA = "/a"'}, ["/a"], id="key in upper case"),
        pytest.param({FILE: f'ca = "/a"{MIRROR}'}, ["/a"], id="not that of a mirror"),
        pytest.param({FILE: 'server = "reg.test"\nca = "/a"'}, ["/a"], id="server"),
        pytest.param({FILE: 'server = "https://reg.test:444"\nca = "/a"'}, [], id="not that of another server"),
        pytest.param({FILE: '[host."https://Reg.test:443/v2/x"]\nca = "/a"'}, ["/a"], id="table"),
        pytest.param({FILE: '[host."http://reg.test"]\nca = "/a"'}, ["/a"], id="table with http"),
        pytest.param({FILE: 'ca = "/b"\n[host."reg.test"]\nca = "/a"'}, ["/a", "/b"], id="table and server"),
        pytest.param({f"{ENTRY}/a.crt": "", f"{ENTRY}/b.pem": ""}, [f"{ENTRY}/a.crt"], id="Docker's layout"),
        pytest.param({f"{ENTRY}/a.crt": "", FILE: ""}, [f"{ENTRY}/a.crt"], id="Docker's layout and an empty file"),
        pytest.param({f"{ENTRY}/a.crt": "", FILE: MIRROR}, [], id="a file hides Docker's layout"),
        pytest.param({"first/_default/hosts.toml": 'ca = "/a"'}, ["/a"], id="default"),
        pytest.param({"first/_default/hosts.toml": 'ca = "/a"', FILE: ""}, [], id="an entry hides the default"),
        pytest.param({"second/reg.test/hosts.toml": 'ca = "/a"'}, ["/a"], id="later folder"),
        pytest.param({"second/reg.test/a.crt": "", "first/_default/x": ""}, [], id="the default hides a later folder"),
    ],
)
def test_ca(tmp_path: Path, files: dict, expected: list[str]) -> None:
    assert found(tmp_path, files) == RegistryTls(ca=tuple(tmp_path / path for path in expected))


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({FILE: 'client = "a"'}, [("a", "a")]),
        ({FILE: 'client = ["a", "b"]'}, [("a", "a"), ("b", "b")]),
        ({FILE: 'client = [["a", "b"], ["c", ""], "d"]'}, [("a", "b"), ("c", "c"), ("d", "d")]),
        (
            {f"{ENTRY}/a.cert": "", f"{ENTRY}/a.key": "", f"{ENTRY}/b.cert": ""},
            [("a.cert", "a.key"), ("b.cert", "b.cert")],
        ),
    ],
)
def test_client(tmp_path: Path, files: dict, expected: list[tuple[str, str]]) -> None:
    pairs = tuple((tmp_path / ENTRY / certificate, tmp_path / ENTRY / key) for certificate, key in expected)
    assert found(tmp_path, files) == RegistryTls(client=pairs)


@pytest.mark.parametrize("folder", ["reg.test_5000_", "reg.test:5000"])
def test_registry_with_port(tmp_path: Path, folder: str) -> None:
    assert found(tmp_path, {f"first/{folder}/hosts.toml": "skip_verify = true"}, "reg.test:5000", port=5000).skip_verify


def test_mirror_lacks_the_settings_of_a_registry_without_server(tmp_path: Path) -> None:
    files = {"first/_default/hosts.toml": 'skip_verify = true\nca = "/a"\nclient = "/c"\n[host."https://mirror.test"]'}
    assert found(tmp_path, files, host="mirror.test") == RegistryTls()
    assert found(tmp_path, files).skip_verify


def test_registry_at_another_url_has_the_settings_of_that_url(tmp_path: Path) -> None:
    files = {FILE: f'server = "https://reg.test"\nca = "/a"{MIRROR}'}
    expected = RegistryTls(ca=(tmp_path / ENTRY / "mirror.pem",), skip_verify=True)
    assert found(tmp_path, files, host="mirror.test") == expected


@pytest.mark.parametrize(
    ("text", "name", "host", "port", "expected"),
    [
        (MIRROR, "localhost:5000", "localhost", 5000, RegistryTls(skip_verify=True, may_be_plain=True)),
        ("", "[::1]:5000", "::1", 5000, RegistryTls(skip_verify=True, may_be_plain=True)),
        ("", "localhost:80", "localhost", 80, RegistryTls(may_be_plain=True)),
        ("", "127.0.0.2", "127.0.0.2", 443, RegistryTls(skip_verify=True)),
        ('server = "https://localhost:5000"', "localhost:5000", "localhost", 5000, RegistryTls()),
        ("", "reg.test", "localhost", 5000, RegistryTls()),
        ("", "localhost:5000", "reg.test", 5000, RegistryTls()),
        ("", "a.localhost:5000", "a.localhost", 5000, RegistryTls()),
    ],
)
def test_registry_on_this_machine(tmp_path: Path, text: str, name: str, host: str, port: int, expected) -> None:
    assert found(tmp_path, {f"first/{name}/hosts.toml": text}, name, host, port) == expected


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("skip_verify = yes", "not TOML"),
        ('skip_verify = "true"', '"skip_verify" has the invalid value'),
        ("ca = 1", '"ca" has the invalid value'),
        ('client = [["a", "b", "c"]]', '"client" has the invalid value'),
        ("host.a = 1", '"a" has the invalid value'),
        ('ca = "a"'.encode("utf-16"), "not UTF-8"),
    ],
)
def test_invalid_file_leaves_the_certificates_in_its_folder(tmp_path: Path, content: str | bytes, cause: str) -> None:
    settings = found(tmp_path, {FILE: content, f"{ENTRY}/a.crt": ""})
    assert (settings.ca, settings.skip_verify) == ((tmp_path / ENTRY / "a.crt",), False)
    (problem,) = settings.problems
    assert str(tmp_path / FILE) in problem
    assert cause in problem


def test_unreadable_file(tmp_path: Path) -> None:
    (problem,) = found(tmp_path, {f"{FILE}/x": ""}).problems
    assert problem.endswith(f"{tmp_path / ENTRY} cannot be read: Is a directory")
