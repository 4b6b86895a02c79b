"""The OCI distribution conformance suite, with all its pulls going through peerd. `make conformance` runs it.

The suite knows only one address, and peerd is read-only. So nginx sends pushes straight to the registry.
That is olareg, because Debian's docker-registry has no referrers API.
"""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.go_programs import folder_of
from tests.support.needs import installed
from tests.support.nodes import AtLeast, running_alone
from tests.support.ports import free_port
from tests.support.program import listening

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]

REGISTRY = "registry.test"

SETTINGS = {
    "OCI_VERSION": "1.1",
    "OCI_TLS": "disabled",
    # Tests of deletion expect it to show at once. A cache still has deleted digests, and briefly remembers a 404.
    "OCI_API_BLOBS_DELETE": "false",
    "OCI_API_MANIFESTS_DELETE": "false",
    "OCI_API_TAGS_DELETE": "false",
    # An optional kind of push, which olareg lacks.
    "OCI_API_BLOBS_MOUNT_ANONYMOUS": "false",
}

NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_max_body_size 0;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    map "$request_method $uri" $port {{
        ~/blobs/uploads/ {registry};
        "~^(GET|HEAD) " {peerd};
        default {registry};
    }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_http_version 1.1;
            proxy_set_header Host $http_host;
            proxy_pass http://127.0.0.1:$port;
        }}
    }}
}}
"""


@pytest.fixture
def registry_port(tmp_path: Path) -> Iterator[int]:
    port = free_port()
    options = ("--addr", "127.0.0.1", "--port", str(port), "--store-type", "mem")
    with listening("olareg", [folder_of("olareg") / "olareg", "serve", *options], tmp_path, port):
        yield port


@contextmanager
def one_address(folder: Path, registry_port: int, peerd_port: int) -> Iterator[str]:
    """An address at which pulls reach peerd, and all other requests the registry."""
    port = free_port()
    config = folder / "nginx.conf"
    config.write_text(NGINX.format(port=port, registry=registry_port, peerd=peerd_port))
    with listening(
        "nginx", [installed("nginx", "nginx-light"), "-e", "stderr", "-p", folder, "-c", config], folder, port
    ):
        yield f"127.0.0.1:{port}"


@pytest.mark.parametrize("listener", ["--http-addr", "--hub-addr"])
def test_suite_passes(listener: str, registry_port: int, tmp_path: Path) -> None:
    suite = folder_of("conformance") / "conformance"
    pod_port = free_port()
    options = (
        *("--registry", f"{REGISTRY}=http://127.0.0.1:{registry_port}", "--default-registry", REGISTRY),
        *("--hub-addr", f"127.0.0.1:{pod_port}", "--pod-hosts", REGISTRY),
    )
    with (
        running_alone(tmp_path, *options) as node,
        one_address(tmp_path, registry_port, pod_port if listener == "--hub-addr" else node.http_port) as address,
    ):
        environment = {**SETTINGS, "OCI_REGISTRY": address}
        run = subprocess.run([suite], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert "OCI Conformance Result: Pass" in run.stdout, run.stdout + run.stderr
        node.wait_for_metric("peerd_served_bytes_total", AtLeast(1))
    counts = dict(re.findall(r"^  (\w+)\.+: +(\d+)$", run.stdout, re.MULTILINE))
    print(f"\n{listener}: {counts}; the report is {tmp_path}/results/report.html")
    assert counts["Skip"] == "0", "the suite skips an API that seems unsupported, and still passes"
