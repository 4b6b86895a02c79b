"""The files of the certificate by which containerd recognizes peerd, and the address for which it is valid."""

import datetime as dt
import re
import stat
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st

from app.containerd.mirrors import hosts_dir
from app.containerd.mirrors.certificate import certificate_in
from app.containerd.mirrors.hosts_dir import HostsDir
from app.containerd.mirrors.install import install_mirrors, manage_mirrors, restore_mirrors
from app.settings import Address
from tests.containerd.folders import settings_for, snapshot, write_files

HOST = "127.5.0.1"
CA = f"peerd-{HOST}.pem"
KEY = f".peerd-{HOST}.key"
DAMAGES: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "empty": lambda file: file.write_text(""),
    "cut": lambda file: file.write_text(file.read_text()[:300]),
    "binary": lambda file: file.write_bytes(b"\xff\x00"),
}


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosts_dir, "_UNUSED_SECONDS", 0)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder in which peerd is the mirror of two registries."""
    install_mirrors(settings_for(tmp_path, "docker.io", "ghcr.io"))
    return tmp_path


@pytest.mark.parametrize(
    ("http", "expected"),
    [
        ("127.0.0.1:5000", "127.5.0.1:61000"),
        ("127.0.0.1:30000", "127.30.0.1:61000"),
        ("127.0.0.2:5001", "127.5.0.2:61001"),
        ("localhost:5000", "127.5.0.1:61000"),
        ("[::1]:5000", "127.5.0.1:61000"),
        ("0.0.0.0:5000", "127.5.0.1:61000"),
        ("10.1.2.3:5000", "127.6.2.3:61000"),
        pytest.param("0.0.0.0:61234", "127.61.0.1:62234", id="the usual port is that of --http-addr"),
    ],
)
def test_address_of_mirror_listener(http: str, expected: str) -> None:
    assert str(Address.parse(http).mirror_listener) == expected


@given(st.ip_addresses(), st.integers(1, 65535))
def test_mirror_listener_is_on_loopback_above_node_ports_and_ephemeral_ports(host: object, port: int) -> None:
    listener = Address(str(host), port).mirror_listener
    assert listener.is_loopback
    assert 60999 < listener.port <= 65535
    assert listener.port != port


def test_nodes_on_one_machine_have_different_mirror_listeners() -> None:
    nodes = [Address(host, port) for host in ("127.0.0.1", "127.0.0.2") for port in range(1, 65536, 5)]
    assert len({node.mirror_listener for node in nodes}) == len(nodes)


def test_certificate_is_valid_at_any_time_and_only_for_the_mirror_listener(folder: Path) -> None:
    [certificate] = x509.load_pem_x509_certificates((folder / CA).read_bytes())
    assert certificate.not_valid_before_utc == dt.datetime.fromtimestamp(0, dt.UTC)
    assert certificate.not_valid_after_utc.year == 9999
    extension = certificate.extensions.get_extension_for_class
    assert not extension(x509.BasicConstraints).value.ca
    assert list(extension(x509.SubjectAlternativeName).value) == [x509.IPAddress(ip_address(HOST))]


def test_only_the_owner_can_read_the_key(folder: Path) -> None:
    assert [stat.S_IMODE((folder / name).stat().st_mode) for name in (CA, KEY)] == [0o644, 0o600]
    assert "PRIVATE" not in (folder / CA).read_text()


def test_restart_keeps_the_certificate(folder: Path) -> None:
    """A pull that has begun before a takeover trusts only the certificate of that time."""
    before = snapshot(folder)
    manage_mirrors(settings_for(folder, "docker.io", "ghcr.io"))
    assert not HostsDir(folder).repair_certificate(HOST)
    assert snapshot(folder) == before


def test_each_named_ca_is_complete_after_each_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(tmp_path, {"ghcr.io/hosts.toml": 'server = "https://ghcr.io"\n'})
    before = snapshot(tmp_path)
    checked: set[str] = set()

    def checking(change: Callable[..., object]) -> Callable[..., None]:
        def change_and_check(*arguments: object, **options: object) -> None:
            change(*arguments, **options)
            for file in tmp_path.glob("*/hosts.toml"):
                for name in re.findall(r'ca = "\.\./(.+)"', file.read_text()):
                    assert x509.load_pem_x509_certificate((tmp_path / name).read_bytes())
                    checked.add(name)

        return change_and_check

    for method in ("rename", "unlink"):
        monkeypatch.setattr(Path, method, checking(getattr(Path, method)))
    manage_mirrors(settings_for(tmp_path, "docker.io", "ghcr.io", "quay.io"))
    manage_mirrors(settings_for(tmp_path, "docker.io", "ghcr.io", http_addr="127.0.0.1:6000"))
    assert [file.name for file in tmp_path.glob("*.pem")] == ["peerd-127.6.0.1.pem"]
    restore_mirrors(settings_for(tmp_path, "docker.io"))
    restore_mirrors(settings_for(tmp_path))
    assert checked == {CA, "peerd-127.6.0.1.pem"}
    assert snapshot(tmp_path) == before


def test_ca_stays_while_a_file_without_peerds_comments_names_it(folder: Path) -> None:
    file = folder / "ghcr.io" / "hosts.toml"
    file.write_text(re.sub(r"#.*\n", "", file.read_text()))
    restore_mirrors(settings_for(folder))
    assert (folder / CA).exists()
    file.unlink()
    restore_mirrors(settings_for(folder))
    assert [path.name for path in folder.iterdir()] == ["ghcr.io"]


def test_ca_stays_for_a_file_in_another_encoding(folder: Path) -> None:
    file = folder / "ghcr.io" / "hosts.toml"
    file.write_text(file.read_text(), encoding="utf-16")
    restore_mirrors(settings_for(folder))
    assert (folder / CA).exists()


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES.keys())
def test_damaged_ca_is_written_again(folder: Path, damage: Callable[[Path], object]) -> None:
    before = snapshot(folder)
    damage(folder / CA)
    assert HostsDir(folder).repair_certificate(HOST)
    assert snapshot(folder) == before


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES.keys())
def test_damaged_key_is_replaced(folder: Path, damage: Callable[[Path], object]) -> None:
    before = (folder / CA).read_text()
    damage(folder / KEY)
    assert HostsDir(folder).repair_certificate(HOST)
    assert certificate_in(folder / KEY) == (folder / CA).read_text() != before


def test_no_certificate_is_created_that_no_file_names(tmp_path: Path) -> None:
    assert not HostsDir(tmp_path).repair_certificate(HOST)
    assert not HostsDir(tmp_path / "absent").repair_certificate(HOST)
    assert snapshot(tmp_path) == {}


def test_no_file_names_peerd_if_no_key_can_be_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.executable", "false")
    [result] = install_mirrors(settings_for(tmp_path, "docker.io"))
    assert "cannot create a key" in str(result.refusal)
    assert snapshot(tmp_path) == {}
