import codecs
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from app.upstream.config import UpstreamConfig
from app.upstream.policy.trust import Trust
from tests.upstream.certificates import Authority
from tests.upstream.connecting import FakeDns
from tests.upstream.conversation import serving, upstream
from tests.upstream.reading import file


@pytest.fixture
def authorities(tmp_path: Path) -> tuple[Authority, Authority]:
    return Authority(tmp_path / "system", "system"), Authority(tmp_path / "own", "own")


async def usual_context(ca: Path) -> ssl.SSLContext:
    with ThreadPoolExecutor(1) as thread:
        return (await Trust(ca, UpstreamConfig().registry_tls, thread).for_registry(None)).contexts[0]


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "SSL_CERT_DIR"])
async def test_option_adds_ca_to_those_of_system(
    open_source, authorities: tuple[Authority, Authority], monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    system, own = authorities
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")
    monkeypatch.setenv("SSL_CERT_DIR", "/dev/null")
    if variable == "SSL_CERT_DIR":
        monkeypatch.setenv(variable, str(system.ca.parent))  # As in Go, the file may have any name.
    else:
        monkeypatch.setenv(variable, str(system.ca))
    async with (
        upstream(serving(b"bytes"), ssl=system.server("public.test")) as public,
        upstream(serving(b"bytes"), ssl=own.server("own.test")) as private,
    ):
        source = await open_source(UpstreamConfig(allow=("*.test",), ca=own.ca), resolve=FakeDns(["127.0.0.1"]))
        assert (await source.stat(file(f"https://public.test:{public.port}/x"))).size == 5
        assert (await source.stat(file(f"https://own.test:{private.port}/x"))).size == 5


async def test_ca_option_on_system_without_certificates(
    authorities: tuple[Authority, Authority], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", "/missing")
    monkeypatch.setenv("SSL_CERT_DIR", "/missing")
    assert len((await usual_context(authorities[1].ca)).get_ca_certs()) == 1


@pytest.mark.parametrize(
    "encode",
    [
        pytest.param(lambda one, two: one + two, id="two certificates"),
        pytest.param(lambda one, two: b"# K\xc3\xb6ln\n\n" + one + b"subject=CN = \xfc\n" + two, id="comments"),
        pytest.param(lambda one, two: (one + two).replace(b"\n", b"\r\n"), id="CRLF"),
        pytest.param(lambda one, two: one + one[:60] + one[-40:] + two, id="a broken one between them"),
        pytest.param(lambda one, two: codecs.BOM_UTF8 + one + two, id="byte-order mark"),
        pytest.param(lambda one, two: (one + two).decode().encode("utf-16"), id="UTF-16"),
        pytest.param(lambda one, two: (one + two).replace(b"\n", b"\n    ").rstrip(), id="indented, no line end"),
        pytest.param(lambda one, two: b"".join(ssl.PEM_cert_to_DER_cert(pem.decode()) for pem in (one, two)), id="DER"),
    ],
)
async def test_ca_file_formats(
    authorities: tuple[Authority, Authority],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    encode: Callable[[bytes, bytes], bytes],
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")
    monkeypatch.setenv("SSL_CERT_DIR", "/dev/null")
    bundle = tmp_path / "ca.crt"
    bundle.write_bytes(encode(*(authority.ca.read_bytes() for authority in authorities)))
    assert len((await usual_context(bundle)).get_ca_certs()) == 2


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n", id="a key"),
        pytest.param(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", id="a broken certificate"),
        pytest.param(b"0123", id="broken DER"),
    ],
)
async def test_ca_file_without_certificate(tmp_path: Path, data: bytes) -> None:
    bundle = tmp_path / "ca.crt"
    bundle.write_bytes(data)
    with pytest.raises(ValueError, match=rf"--upstream-ca {bundle} cannot be used: "):
        await usual_context(bundle)
