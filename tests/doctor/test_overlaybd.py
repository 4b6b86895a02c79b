"""What `peerd doctor` says about overlaybd's configuration."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from app.cli import main
from app.doctor import overlaybd
from app.doctor.finding import Finding, Severity
from app.doctor.overlaybd import check_overlaybd
from app.settings import Address

LOOPBACK = "127.0.0.1:30000"
FIX = '"p2pConfig": {"enable": true, "address": "http://127.0.0.1:30000/blobs"}'
GOOD = f"{{\n  {FIX}\n}}\n"


def check(content: str | bytes, listener: str = LOOPBACK) -> Finding:
    data = content.encode() if isinstance(content, str) else content
    with patch.object(Path, "read_bytes", return_value=data):
        return check_overlaybd(Path("overlaybd.json"), Address.parse(listener), ("10.0.0.1",))


def with_address(address: object, **more: str) -> str:
    return json.dumps({"p2pConfig": {"enable": True, "address": address}, **more})


@pytest.mark.parametrize(
    ("address", "listener"),
    [
        ("http://127.0.0.1:30000/blobs", LOOPBACK),
        ("http://localhost:30000/blobs", LOOPBACK),
        ("http://localhost/blobs", "127.0.0.1:80"),
        ("http://127.0.0.1:30000/blobs", "0.0.0.0:30000"),
        ("http://10.0.0.1:30000/blobs", "0.0.0.0:30000"),
        ("http://10.0.0.1:30000/blobs", "10.0.0.1:30000"),
    ],
)
def test_address_of_this_node_is_ok(address: str, listener: str) -> None:
    assert check(with_address(address), listener).verdict is Severity.OK


@pytest.mark.parametrize(
    ("address", "listener"),
    [
        ("http://127.0.0.1:5000/blobs", LOOPBACK),
        ("http://127.0.0.1:30000", LOOPBACK),
        ("https://localhost:30000/blobs", LOOPBACK),
        ("localhost:19145/dadip2p", LOOPBACK),
        ("http://10.0.0.1:30000/blobs", LOOPBACK),
        ("http://10.0.0.2:30000/blobs", "0.0.0.0:30000"),
        (None, LOOPBACK),
        (30000, LOOPBACK),
    ],
)
def test_other_address_fails_with_the_fix(address: object, listener: str) -> None:
    finding = check(with_address(address), listener)
    assert (finding.verdict, finding.lines) == (Severity.FAILED, (FIX,))
    assert finding.seen.endswith("is not this node's")


def test_address_without_scheme_fails() -> None:
    finding = check(with_address("localhost:30000/blobs"))
    assert (finding.verdict, finding.lines) == (Severity.FAILED, (FIX,))
    assert "lacks http://" in finding.seen
    assert "passwords travel unencrypted" in finding.seen


@pytest.mark.parametrize("address", ["localhost:30000/blobs", "http://localhost:30000/blobs"])
def test_client_that_the_node_cannot_recognise_is_a_warning(address: str) -> None:
    finding = check(with_address(address, registryFsVersion="v1"))
    assert finding.verdict is Severity.WARNING
    assert "no User-Agent" in finding.seen


@pytest.mark.parametrize(
    "content",
    [
        "{}",
        "[]",
        '{"p2pConfig": null}',
        GOOD.replace("true", "false"),
        GOOD.replace("true", '"true"'),
        pytest.param(f'{{"p2pConfig": {{"enable": false}}, {FIX}}}', id="the first of two counts"),
    ],
)
def test_disabled_proxy_is_a_warning(content: str) -> None:
    finding = check(content)
    assert (finding.verdict, finding.lines) == (Severity.WARNING, (FIX,))


@pytest.mark.parametrize("content", [GOOD.replace("\n", "\r\n"), f'{{"userAgent": "é", {FIX}}}'.encode("latin-1")])
def test_files_that_overlaybd_accepts(content: str | bytes) -> None:
    assert check(content).verdict is Severity.OK


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("\n", "it is empty"),
        ("\ufeff" + GOOD, "it begins with a byte-order mark"),
        (GOOD.encode("utf-16"), "invalid JSON in line 1, column 1"),
        (f"{{\n  // peerd\n  {FIX}}}", "invalid JSON in line 2, column 3"),
        (FIX, "invalid JSON in line 1, column 12"),
    ],
)
def test_files_that_overlaybd_rejects(content: str | bytes, reason: str) -> None:
    finding = check(content)
    assert (finding.verdict, finding.seen) == (Severity.FAILED, f"overlaybd cannot start with overlaybd.json: {reason}")


def test_machine_without_overlaybd_has_no_finding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlaybd, "USUAL_CONFIG", tmp_path / "absent")
    assert check_overlaybd(tmp_path / "absent", Address.parse(LOOPBACK), ()) is None


def test_command_reads_the_named_file(tmp_path: Path) -> None:
    file = tmp_path / "overlaybd.json"

    def seen() -> list[str]:
        options = ["--json", "--http-addr", "127.0.0.1:1", "--containerd-socket", str(tmp_path / "sock")]
        run = CliRunner().invoke(main, ["doctor", *options, "--overlaybd-config", str(file)])
        return [found["seen"] for found in json.loads(run.output) if found["subject"] == "overlaybd"]

    assert seen() == [f"{file} cannot be read: No such file or directory"]
    file.write_text(with_address("http://localhost:1/blobs"))
    assert seen() == [f"{file} has the proxy http://localhost:1/blobs"]
