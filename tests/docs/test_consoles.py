"""Runs the commands in `console` blocks, except those that belong to another test (tests/docs/consoles.py).

Commands that run tests only collect them, because the current test run already includes them. `make` runs with
`--dry-run`, except for `make demo`.
"""

import json
import os
import re
import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tests.conftest import Cluster
from tests.docs.consoles import Line, lines_for
from tests.docs.markdown import ROOT
from tests.docs.reader import own_namespaces, reader_environ
from tests.support.commands import completed, skopeo
from tests.support.forked import search_path
from tests.support.needs import installed
from tests.support.oci import make_image
from tests.support.registry import Registry
from tests.support.seeds import sized

MIB = 1 << 20
SECONDS_MAX = 240
MINE = lines_for("tests/docs/test_consoles.py")
RUNS_TESTS = [line for line in MINE if re.search(r"pytest|make (test|soak)", line.text)]
IN_THE_PROJECT = [line for line in MINE if re.match(r"promtool|\.venv/bin/python", line.text)]
ON_A_NODE = [line for line in MINE if line.page == "docs/try-locally.md" and line.text.startswith("peerd ")]


def named(line: Line) -> str:
    return f"{line.page} {line.text}"


def run(command: str, folder: Path, *, around: Sequence[str] = (), **environ: str) -> str:
    """The output of a command in a reader's shell.

    An error fails the test. `around` is a command that runs the shell.
    """
    of_make = ("MAKE", "MFLAGS", "TESTS", "SOAK")  # make passes on the variables with which these tests were chosen.
    mine = {name: value for name, value in reader_environ().items() if not name.startswith(of_make)}
    shell = [*around, "bash", "-eu", "-c", f"exec 2>&1\n{command}"]
    result = completed(shell, cwd=folder, env=mine | environ, input="", timeout=SECONDS_MAX)
    assert result.returncode == 0, f"{command}: exit {result.returncode}\n{result.stdout[-5000:]}{result.stderr}"
    return result.stdout


def run_forked(command: str, folder: Path, **environ: str) -> str:
    """The same with a `peerd` that starts without its imports."""
    return run(command, folder, around=("env", "--unset=PYTHONPATH", f"PATH={search_path(os.defpath)}"), **environ)


def only(pattern: str) -> Line:
    """The single command of this file that contains the pattern."""
    (found,) = (line for line in MINE if re.search(pattern, line.text))
    return found


def arguments_of_pytest(command: str) -> list[str]:
    if "make " in command:
        would_run = run(command.replace("make ", "make --dry-run "), ROOT)
        *_, command = (one for one in would_run.splitlines() if " -m pytest " in one)
    # One folder replaces the whole suite, whose collection takes many seconds.
    command = re.sub(r"(?: --tier \w+)* tests( bench/tests)?(?= |$)", " tests/routes", command)
    found = re.fullmatch(r"(?:\w+=\S* )*\.venv/bin/(?:python -m )?pytest (.*)", command)
    assert found, command
    return shlex.split(found[1])


@pytest.mark.system
def test_commands_that_run_tests() -> None:
    """One process collects for all of them, because pytest's start takes longer than that."""
    program = (
        "import json, sys, pytest\n"
        "for arguments in json.load(sys.stdin):\n"
        "    assert pytest.main([*arguments, '--collect-only', '-qq']) == pytest.ExitCode.OK, arguments\n"
    )
    runs = [arguments_of_pytest(command) for command in dict.fromkeys(line.text for line in RUNS_TESTS)]
    assert runs
    command = [sys.executable, "-c", program]
    result = completed(command, cwd=ROOT, env=reader_environ(), input=json.dumps(runs), timeout=SECONDS_MAX)
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr


@pytest.mark.parametrize("target", ["venv", "lint"])
def test_make_targets(target: str) -> None:
    run(only(f"^make {target}$").text.replace("make ", "make --dry-run "), ROOT)


@pytest.mark.system
def test_demo() -> None:
    """`.venv` exists already, so this needs no network. tests/cli/test_demo.py runs a small demo."""
    options, expected = sized(("--help", "Usage: peerd demo"), soak=("", "All digests are correct"))
    output = run(f"ip link set lo up; {only('^make demo$').text}", ROOT, around=own_namespaces(), DEMO=options)
    assert expected in output


@pytest.mark.system
@pytest.mark.parametrize("line", IN_THE_PROJECT, ids=named)
def test_commands_in_the_project_folder(line: Line) -> None:
    if line.text.startswith("promtool"):
        installed("promtool", "prometheus")
    run(line.text, ROOT)


@pytest.mark.system
def test_preheat_pull_and_purge(registry: Registry, cluster: Cluster, new_folder: Callable[[], Path]) -> None:
    """A registry on this machine replaces Docker Hub."""
    folder = new_folder()
    image = make_image(folder / "image", {"amd64": [5 * MIB], "arm64": [5 * MIB]})
    pushed = f"docker://{registry.netloc}/library/alpine:3.20"
    skopeo("copy", "--all", "--dest-tls-verify=false", f"oci:{image.layout}:{image.tag}", pushed)
    nodes = cluster(2, "--registry", f"docker.io={registry.url}")
    preheat, pull, to_layout, purge, status = [line.text for line in ON_A_NODE]

    def run_on_node(command: str) -> str:
        return run_forked(command, folder, PEERD_NODE=f"http://{nodes[0].netloc}")

    def held() -> list[int]:
        return [json.loads(node.ask("/api/v1/status").body)["cache"]["contents"] for node in nodes]

    run_on_node(preheat)
    assert min(held()) > 0, "the image is on both nodes"
    requests_before = len(registry.log())
    run_on_node(pull)
    run_on_node(to_layout)
    layers = [request for request in registry.log()[requests_before:] if "/blobs/" in request.target]
    assert layers == [], "preheated layers are not downloaded again"
    assert json.loads((folder / "alpine" / "index.json").read_text())["manifests"]
    run_on_node(purge)
    assert held() == [0, 0]
    assert json.loads(run_on_node(status))["status"]["members"]["alive"] == 2


@pytest.mark.system
def test_certificate_can_be_reissued(tmp_path: Path) -> None:
    run_forked("peerd certs init --out certs", tmp_path)
    for _ in range(2):
        run_forked(only("certs issue").text, tmp_path)
        run(f"{installed('openssl', 'openssl')} verify -CAfile certs/ca.crt certs/node-a.crt", tmp_path)


@pytest.mark.system
def test_hosts_restore(tmp_path: Path) -> None:
    """The commands see another folder as `/etc`, so that this machine's files do not change."""
    own = tmp_path / "containerd" / "certs.d" / "ghcr.io" / "hosts.toml"
    own.parent.mkdir(parents=True)
    own.write_text('# mine\nserver = "https://ghcr.example"\n')
    folder = "/etc/containerd/certs.d"
    commands = [
        "mount --bind . /etc",
        f"peerd hosts install --hosts ghcr.io --hosts docker.io --hosts-dir {folder}",
        f"peerd hosts show --hosts-dir {folder}",
        only("hosts restore").text,
    ]
    output = run("\n".join(commands), tmp_path, around=own_namespaces())
    assert f"{folder}/docker.io/hosts.toml: peerd is the first host" in output
    assert own.read_text() == '# mine\nserver = "https://ghcr.example"\n'
    assert not (tmp_path / "containerd" / "certs.d" / "docker.io").exists()
