"""Runs benchmarks, and replaces their tables in docs/benchmarks.md and docs/development/measurements.md.

    python -m bench                 run all, in two to three hours
    python -m bench memory gossip   run these
    python -m bench --spegel PATH   run all, with this program of Spegel for its columns
    python -m bench --list

Each benchmark is a module that also runs alone, with more options: `python -m bench.memory --help`. It prints its
table, and exits with 1 if a result misses its goal.
"""

import argparse
import datetime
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
PAGES = (HERE.parent / "docs" / "benchmarks.md", HERE.parent / "docs" / "development" / "measurements.md")

BENCHMARKS = {
    "everyday": "an ordinary image and its update, from a distant registry with tokens and redirects",
    "at_once": "four containerds that pull the same image at the same time",
    "flashcrowd": "eight nodes that pull the same image at the same time",
    "crowds": "up to 40 nodes that pull the same image, and are short of CPU time",
    "cloud": "one node and a registry that limits each connection",
    "containerd": "a rolling update through peerd, compared with pulls from the registry",
    "small_image": "the pull of a small image, on the first node and from a peer",
    "busy_node": "a pull on a node whose other pods use all its CPU time",
    "shared_link": "a pull on a link that 16 pods fill with their downloads",
    "pull_cpu": "the CPU time of nodes while containerd pulls from the registry and from a peer",
    "rollout": "a rolling update in which nodes unpack the next version in advance",
    "overlaybd": "the reads of a container's start through /blobs, compared with overlaybd without a proxy",
    "models": "eight nodes that load a model at the same time",
    "distant_files": "a small model and twenty packages from a distant server, on the first node",
    "other_clients": "Docker, Ollama and overlaybd's first reads at a distant registry",
    "topspeed": "one cold node that reads a large blob from a peer and from upstream",
    "serial_work": "the work of a node that only one core can do at a time",
    "slow_disk": "large images, with the chart's memory limit and a slow disk",
    "slow_model": "a model, with the chart's memory limit and a slow disk",
    "dataplane": "reads from the cache, compared with nginx and Go's net/http",
    "consent": "the cost of checking who may read a private blob",
    "memory": "peak memory of a node while it serves a large file",
    "swarm": "simulated flash crowds of up to 10,000 nodes",
    "node": "memory and idle CPU time of a node that knows 3,000 members",
    "gossip": "replication of filters among 1,000 simulated members",
}

OPTIONS = {
    "gossip": ("--up-to", "1000", "--without", "busy", "--seed", "1"),
    "swarm": (
        *("--up-to", "1000", "--lines", "real", "processors", "faults", "fast-lines"),
        *("crowd", "holders", "zones", "rolling", "registry"),
    ),
}
"""The part of the longest benchmarks that the page shows."""

WITH_SPEGEL = ("everyday", "at_once", "cloud", "containerd", "small_image", "busy_node")
"""The benchmarks that take `--spegel`. Without it, their tables in the page stay as they are."""

COMPARING = (
    *WITH_SPEGEL,
    "flashcrowd",
    "crowds",
    "shared_link",
    "pull_cpu",
    "overlaybd",
    "distant_files",
    "other_clients",
    "topspeed",
    "slow_disk",
    "slow_model",
    "dataplane",
)
"""The benchmarks that take `--against`."""

SECONDS_MAX = 5400

_ESCAPES = re.compile(r"\x1b\[[0-9;]*m")


def main() -> int:
    """Run the selected benchmarks; returns 1 if one missed a goal."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", choices=[*BENCHMARKS, []], help="benchmarks to run (default: all)")
    parser.add_argument("--list", action="store_true", help="list the benchmarks")
    parser.add_argument("--against", help=f"a release or a program, for {', '.join(COMPARING)}; not in the tables")
    parser.add_argument("--spegel", type=Path, metavar="PATH", help=f"its program, for {', '.join(WITH_SPEGEL)}")
    arguments = parser.parse_args()
    if arguments.list:
        for name, summary in BENCHMARKS.items():
            print(f"{name:12} {summary}")
        return 0
    has_missed = False
    for name in arguments.names or BENCHMARKS:
        print(f"== {name}: {BENCHMARKS[name]}", flush=True)
        began, ticks = time.monotonic(), processors.ticks()
        against = ["--against", arguments.against] if arguments.against and name in COMPARING else []
        spegel = ["--spegel", str(arguments.spegel.resolve())] if arguments.spegel and name in WITH_SPEGEL else []
        output, code = run([f"bench.{name}", *OPTIONS.get(name, ()), *against, *spegel])
        shares = processors.since(ticks)
        withheld = f"the host withheld {100 * shares.kept_back / shares.busy:.0f} %"
        print(f"CPUs busy {100 * shares.busy:.0f} %; {withheld}")
        print(
            f"== {name}: {'MISSED' if code else 'met its goals'} after {time.monotonic() - began:.0f} s\n", flush=True
        )
        has_missed |= code != 0
        if name in WITH_SPEGEL and not spegel:
            print(f"The page keeps its table of {name}, whose columns for Spegel need --spegel.\n", flush=True)
            continue
        today = datetime.datetime.now(datetime.UTC).date()
        words = f'"{name} --spegel PATH"' if spegel else name
        caption = f"`make bench BENCH={words}` on {today}; {processor()}, {os.cpu_count()} cores; {withheld}."
        page = page_of(name)
        page.write_text(with_table(page.read_text(), name, output, caption))
    return int(has_missed)


def page_of(name: str) -> Path:
    """Return the page that has the markers for a benchmark's table. Exactly one page must have them."""
    (page,) = (page for page in PAGES if f"<!-- {name} -->\n" in page.read_text())
    return page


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


def with_table(page: str, name: str, output: str, caption: str) -> str:
    """Return the page with the table from a benchmark's output; unchanged if it failed before it printed one."""
    table = "".join(line for line in output.splitlines(keepends=True) if line.startswith("|"))
    if not table:
        return page
    begin, end = f"<!-- {name} -->\n", f"<!-- /{name} -->\n"
    return f"{page[: page.index(begin)]}{begin}\n{table}\n{caption}\n\n{page[page.index(end) :]}"


def processor() -> str:
    """Return the name of this machine's processor."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


if __name__ == "__main__":
    sys.exit(main())
