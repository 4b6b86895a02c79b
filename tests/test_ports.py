"""Two servers of a test run never get the same port."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent
COUNT = 1000


def ports_of(worker: str) -> set[bytes]:
    code = f"from tests.support.ports import free_port; print(*(free_port('127.0.0.254') for _ in range({COUNT})))"
    environment = {"PYTEST_XDIST_WORKER": worker, "PYTEST_XDIST_WORKER_COUNT": "2"}
    return set(subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, env=environment, timeout=60).split())


def test_parallel_processes_get_different_ports_before_any_server_listens() -> None:
    assert len(ports_of("gw0") | ports_of("gw1")) == 2 * COUNT
