"""Runs benchmarks and writes their output to docs/benchmarks.md.

    python -m bench                 run all, within twenty minutes; simulations have at most 1,000 nodes
    python -m bench memory gossip   run these completely; swarm takes about twenty minutes, gossip ten
    python -m bench --list

Each benchmark is a module that also runs alone, e.g. `python -m bench.memory --help`. It prints its table, and exits with 1 if a result
misses its goal. If two programs are compared, both are measured alternately in the same run.
"""

import argparse
import datetime
import hashlib
import os
import platform
import re
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from bench import processors

HERE = Path(__file__).parent
PAGE = HERE.parent / "docs" / "benchmarks.md"

LINES = {
    "memory": "peak memory of a node while it serves a large file",
    "dataplane": "throughput with hot and cold caches, compared with nginx and Go's net/http",
    "topspeed": "one cold node that reads a large blob from a peer and from upstream",
    "consent": "cost of a remembered permission to read a private blob, compared with no check",
    "gossip": "index and replication, simulated with 1,000 and 3,000 members",
    "node": "memory and idle CPU time of a node in a cluster of 3,000",
    "swarm": "simulated flash crowds of 100 to 3,000 nodes",
    "containerd": "a rolling update through peerd, compared with pulls from the registry",
    "overlaybd": "the reads of a container's start through /blobs, compared with overlaybd without a proxy",
    "models": "eight real nodes that load a model of 1 GiB at the same moment",
    "flashcrowd": "eight real nodes that pull the same image at the same time",
}
PICTURES = {
    "flashcrowd": {
        "images/flash-crowd.svg": "Download rate of each node, directly from the registry and through peerd"
    },
    "swarm": {
        "images/completion-times.svg": "Completion time of a flash crowd, by number of nodes",
        "images/chunk-spread.svg": "Number of nodes that have a chunk, over time",
    },
}
"""Images that a benchmark writes for the page, with their descriptions."""

SECONDS_MAX = 3600

OF_A_WHOLE = {
    "gossip": ("--up-to", "1000", "--without", "busy"),
    "swarm": ("--up-to", "1000"),
    "containerd": ("--link", "1000"),
    "models": ("--size", "256"),
}
"""Options that shorten the longest benchmarks when all are run."""

_ESCAPES = re.compile(r"\x1b\[[0-9;]*m")


def main() -> int:
    """Run the selected benchmarks; returns 1 if one missed a goal."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("lines", nargs="*", choices=[*LINES, []], help="benchmarks to run (default: all)")
    parser.add_argument("--list", action="store_true", help="list the benchmarks")
    parser.add_argument("--no-page", action="store_true", help="only print; do not change docs/benchmarks.md")
    arguments = parser.parse_args()
    available = [name for name in LINES if (HERE / f"{name}.py").exists()]
    if arguments.list:
        for name in available:
            print(f"{name:12} {LINES[name]}")
        return 0
    failed, sections = [], []
    for name in arguments.lines or available:
        print(f"== {name}: {LINES[name]}", flush=True)
        began, ticks = time.monotonic(), processors.ticks()
        command = [f"bench.{name}", *(() if arguments.lines else OF_A_WHOLE.get(name, ()))]
        text, code = run(command)
        shares = processors.since(ticks)
        host = f"CPUs busy {shares.busy:.0%}; the host withheld {shares.kept_back / shares.busy:.0%}"
        print(
            f"{host}\n== {name}: {'met its goals' if code == 0 else 'MISSED'} after {time.monotonic() - began:.0f} s\n",
            flush=True,
        )
        failed += [name] if code else []
        sections.append((name, " ".join(command), f"{text.strip()}\n\n{host}"))
    if not arguments.no_page:
        write_page(sections)
    return 1 if failed else 0


def run(command: list[str]) -> tuple[str, int]:
    """Run a benchmark; returns its output and exit code."""
    command = [sys.executable, "-m", *command]
    environment = {**os.environ, "COLUMNS": "120", "NO_COLOR": "1"}
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=HERE.parent,
        env=environment,
        start_new_session=True,
    ) as process:
        # The group includes the processes that it has started.
        timer = threading.Timer(SECONDS_MAX, os.killpg, (process.pid, signal.SIGTERM))
        timer.daemon = True  # Otherwise, Python waits for it after Ctrl+C.
        timer.start()
        lines = []
        for line in process.stdout or ():
            print(line, end="", flush=True)
            lines.append(_ESCAPES.sub("", line))
        code = process.wait()
        timer.cancel()
        if code == -signal.SIGTERM:
            lines.append(f"stopped after {SECONDS_MAX} s\n")
        return "".join(lines), code


def write_page(sections: list[tuple[str, str, str]]) -> None:
    """Replace the sections of these benchmarks; other sections keep their results and date."""
    kept = dict(
        re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", PAGE.read_text() if PAGE.exists() else "", re.MULTILINE | re.DOTALL)
    )
    machine = f"{os.cpu_count()} × {processor()}, SHA-256 {hashed_mib_per_s():.0f} MiB/s"
    for name, command, text in sections:
        when = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d")
        kept[name] = (
            f"{LINES[name].capitalize()}. `python -m {command}`, {when}; {machine}.\n\n```text\n{text.strip()}\n```\n\n"
        )
        drawn = {} if name in OF_A_WHOLE and command != f"bench.{name}" else PICTURES.get(name, {})
        for path, shown in drawn.items():
            kept[name] += f"![{shown}]({path})\n\n"
    head = "# Benchmarks\n\nWritten by `make bench`. Compare ratios: absolute values depend on the machine.\n\n"
    PAGE.write_text(head + "".join(f"## {name}\n{kept[name]}" for name in LINES if name in kept))


def processor() -> str:
    """Return the name of this machine's processor."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def hashed_mib_per_s() -> float:
    """Return the SHA-256 speed of one CPU. Nodes verify each blob with SHA-256, and not every CPU has instructions for it."""
    data = bytes(64 << 20)
    began = time.thread_time()
    hashlib.sha256(data)
    return 64 / (time.thread_time() - began)


if __name__ == "__main__":
    sys.exit(main())
