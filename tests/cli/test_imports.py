"""What a node loads. Each module adds to its memory, and to the time until it serves."""

import re
from pathlib import Path

import pytest

from tests.support.certificates import certify
from tests.support.nodes import running_alone

pytestmark = pytest.mark.system


def test_serving_node_loads_neither_rich_nor_cryptography(tmp_path: Path) -> None:
    tls = certify(tmp_path / "certs", {"node-1": "127.0.0.1"})["node-1"]
    with running_alone(tmp_path, *tls, around=("env", "PYTHONPROFILEIMPORTTIME=1")) as node:
        for path in ("/", "/api/v1/status", "/api/v1/findings", "/metrics/prometheus"):
            assert node.ask(path).status == 200
    packages = {re.split(r"\| +", line)[-1].split(".")[0].strip() for line in node.program.logged("import time:")}
    assert {"fastapi", "grpc", "httpx"} <= packages
    assert not {"rich", "cryptography"} & packages
