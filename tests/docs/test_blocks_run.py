"""Runs every `sh` and `python` block of the docs.

The `sh` blocks of a page run in order, in one shell and in a separate folder. (tests/docs/consoles.py lists the tests
that run `console` blocks.) The shell has its own network namespace with only the loopback interface, so that the
documented ports are free, and its own PID namespace, so that all its processes end with it.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.markdown import ROOT, Page, pages
from tests.docs.reader import own_namespaces, reader_environ
from tests.support.commands import completed
from tests.support.needs import installed

FILE_SIZE = 32_000_000
# Save the status of the nodes after the blocks of docs/try-locally.md that contain these commands.
STATUS_AFTER = {"upstream": "cmp layer.bin copy.bin", "tls": "cmp layer.bin third.bin"}


def script(blocks: list[str]) -> str:
    """A script with all blocks. It prints the number of each, and saves the nodes' status after some."""
    parts = ["set -eu", "ip link set lo up"]
    for number, block in enumerate(blocks, 1):
        parts += [f"echo '== block {number}'", block]
        for name, command in STATUS_AFTER.items():
            if command in block:
                url = "http://127.0.0.$n:5000/api/v1/status"
                parts.append(f'for n in 1 2 3; do curl -fsS --noproxy "*" "{url}" > "$SEEN/{name}-$n"; done')
    return "\n".join(parts)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> tuple[subprocess.CompletedProcess[str], Path]:
    installed("curl", "curl")
    installed("serf", "serf")
    folder = tmp_path_factory.mktemp("pages")
    statuses = folder / "statuses"
    statuses.mkdir()
    blocks = [block for name in ("try-locally", "containerd") for block in Page.named(f"docs/{name}.md").blocks("sh")]
    result = subprocess.run(
        [*own_namespaces(), sys.executable, "-m", "tests.support.forked", "bash", "-c", script(blocks)],
        cwd=folder,
        env=reader_environ() | {"TMPDIR": str(folder), "SEEN": str(statuses)},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=240,
        check=False,
    )
    return result, statuses


PROGRAMS = {
    f"{page.path.relative_to(ROOT)} {number}": block
    for page in pages()
    for number, block in enumerate(page.blocks("python"), 1)
}

# Another member of the cluster in the docs. It ends with the shell.
_NODE_B = """
import asyncio, time
from pathlib import Path
from peerd_gossip import Gossip, GossipConfig, Member, SerfConfig, SerfMembership, TlsFiles, key_hash

me = Member("node-b", time.time_ns() // 1_000_000, peer_addr="10.0.0.2:5001", gossip_addr="10.0.0.2:5002")
tls = TlsFiles(Path("certs/ca.crt"), Path("certs/node-b.crt"), Path("certs/node-b.key"))

async def main():
    membership = SerfMembership(SerfConfig(bind="10.0.0.2:7946"))
    async with Gossip.running(GossipConfig(me, bind="10.0.0.2:5002", tls=tls), membership) as gossip:
        gossip.advertise([key_hash("a key that node-b holds")])
        print("ready", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""

_CLUSTER = """
set -eu
ip link set lo up
ip address add 10.0.0.1/32 dev lo
ip address add 10.0.0.2/32 dev lo
peerd certs init --out certs >certs.log
for node in a:10.0.0.1 b:10.0.0.2; do
    peerd certs issue --name "node-${node%:*}" --ip "${node#*:}" --out certs >>certs.log
done
python node_b.py >node_b.out 2>node_b.log &
until grep -q ready node_b.out; do kill -0 $!; sleep 0.1; done
python block.py
"""


def test_gossip_page_has_a_program() -> None:
    assert any(name.startswith("peerd_gossip/README.md") for name in PROGRAMS)


@pytest.mark.system
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS.keys())
def test_python_blocks(program: str, tmp_path: Path) -> None:
    installed("serf", "serf")
    (tmp_path / "block.py").write_text(program, encoding="utf-8")
    (tmp_path / "node_b.py").write_text(_NODE_B, encoding="utf-8")
    result = completed([*own_namespaces(), "bash", "-c", _CLUSTER], cwd=tmp_path, env=reader_environ(), timeout=120)
    logs = "\n".join(path.read_text(errors="replace")[-2000:] for path in tmp_path.glob("*.log"))
    assert result.returncode == 0, f"{result.stderr}\n{logs}"
    assert result.stdout == "node-b\n"


def received(statuses: Path, name: str, source: str) -> list[int]:
    return [
        json.loads((statuses / f"{name}-{number}").read_text())["bytes"]["received"][source] for number in (1, 2, 3)
    ]


@pytest.mark.system
def test_sh_blocks(run: tuple[subprocess.CompletedProcess[str], Path]) -> None:
    result, statuses = run
    logs = "\n".join(path.read_text(errors="replace")[-2000:] for path in statuses.parent.glob("tmp.*/*.log"))
    assert result.returncode == 0, f"{result.stdout}\n{logs}"
    assert FILE_SIZE <= sum(received(statuses, "upstream", "upstream")) < FILE_SIZE * 1.05, "one copy for all nodes"
    assert sum(received(statuses, "tls", "upstream")) == 0
    assert received(statuses, "tls", "peer")[2] >= FILE_SIZE / 2, "the third node with TLS downloads from peers"
    assert re.search(rf"206 bytes 0-0/{FILE_SIZE} peerd; ", result.stdout), "a range of one byte shows the size"
