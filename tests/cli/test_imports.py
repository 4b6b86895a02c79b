"""What a node and its init container load. Each module adds to the time until a new node serves."""

from pathlib import Path

import pytest

from tests.support.certificates import certify
from tests.support.commands import completed
from tests.support.forked import EXECUTABLE
from tests.support.nodes import NO_CONTAINERD, running_alone

pytestmark = pytest.mark.system

LISTING_IMPORTS = ("env", "PYTHONPROFILEIMPORTTIME=1")


def imported(lines: list[str]) -> set[str]:
    return {line.rpartition("|")[2].strip() for line in lines}


def test_serving_node_loads_no_large_package_that_it_does_not_use(tmp_path: Path) -> None:
    tls = certify(tmp_path / "certs", {"node-1": "127.0.0.1"})["node-1"]
    with running_alone(tmp_path, *tls, around=LISTING_IMPORTS) as node:
        for path in ("/", "/api/v1/status", "/api/v1/findings", "/metrics/prometheus"):
            assert node.ask(path).status == 200
    modules = imported(node.program.logged("import time:"))
    assert {"fastapi", "grpc", "httpx"} <= modules
    assert not {"rich", "cryptography", "pydantic.v1.main"} & modules


def test_installing_mirrors_loads_neither_the_api_nor_its_client(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(f'version = 2\n[plugins."io.containerd.grpc.v1.cri".registry]\nconfig_path = "{tmp_path}"\n')
    options = ("--hosts", "registry.test", "--containerd-config", config, *NO_CONTAINERD)
    run = completed([*LISTING_IMPORTS, EXECUTABLE, "hosts", "install", *options])
    assert run.stdout == f"registry.test: installed ({tmp_path})\n"
    modules = imported(run.stderr.splitlines())
    assert "tomlkit" in modules
    assert not {"app.api.models", "app.containerd.store", "httpx"} & modules
