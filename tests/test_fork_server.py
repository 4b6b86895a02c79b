"""A forked `peerd` behaves like the executable. Most tests with nodes rely on that."""

import multiprocessing.connection
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.fork_server import pidfd_open
from tests.support.forked import EXECUTABLE, forked_peerd
from tests.support.needs import need_root
from tests.support.nodes import Node, running_alone
from tests.support.program import ENDED_WITHIN_SECONDS

pytestmark = pytest.mark.system


def proc(node: Node, name: str) -> Path:
    return Path(f"/proc/{node.program.pid}/{name}")


def is_forked(node: Node) -> bool:
    return b"fork_server.py" in proc(node, "cmdline").read_bytes()


def test_output_and_exit_code_are_the_executables() -> None:
    forked, real = (
        subprocess.run([program, "serve"], env={"PEERD_CACHE_SIZE": "much"}, capture_output=True, check=False)
        for program in (forked_peerd(), EXECUTABLE)
    )
    assert real.returncode == 2
    assert (forked.returncode, forked.stdout, forked.stderr) == (real.returncode, real.stdout, real.stderr)


def test_command_runs_in_the_callers_folder(tmp_path: Path) -> None:
    subprocess.run([forked_peerd(), "certs", "init", "--out", "ca"], cwd=tmp_path, capture_output=True, check=True)
    assert (tmp_path / "ca" / "ca.crt").exists()


def test_signal_that_ends_a_node_is_its_exit_code(tmp_path: Path) -> None:
    with running_alone(tmp_path) as node:
        assert is_forked(node)
        folder = proc(node, "")
        assert node.program.end(signal.SIGKILL) == -signal.SIGKILL
        assert not folder.exists()


def test_node_ends_with_its_launcher(tmp_path: Path) -> None:
    with running_alone(tmp_path) as node:
        process = pidfd_open(node.program.pid)
        node.program._process.kill()
        node.program.end()
        has_ended = multiprocessing.connection.wait([process], ENDED_WITHIN_SECONDS)
        os.close(process)
        assert has_ended


def test_node_has_the_namespaces_and_capabilities_of_its_launcher(tmp_path: Path) -> None:
    need_root()
    around = ["unshare", "--mount", "setpriv", "--inh-caps=-all", "--bounding-set=-all", "--no-new-privs"]
    with running_alone(tmp_path, around=around) as node:
        assert is_forked(node)
        assert proc(node, "ns/mnt").readlink() != Path("/proc/self/ns/mnt").readlink()
        status = proc(node, "status").read_text().splitlines()
        assert {f"CapEff:\t{0:016}", f"CapBnd:\t{0:016}", "NoNewPrivs:\t1"} <= set(status)


def test_other_python_path_starts_the_executable(tmp_path: Path) -> None:
    with running_alone(tmp_path, around=["env", f"PYTHONPATH={tmp_path}"]) as node:
        assert not is_forked(node)
