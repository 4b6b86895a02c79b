"""`make bench` as its users run it."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import __main__ as runner
from bench.__main__ import BENCHMARKS, page_of, with_table
from bench.busy_node import request_in

BENCHMARK = ["timeit", "-n1", "-r1", "-s", "import os, time; print(os.getpid(), flush=True)", "time.sleep(60)"]


@pytest.mark.system  # After an interrupt, `Popen` waits a quarter of a second in real time.
def test_interrupt_ends_benchmarks() -> None:
    program = f"from bench.__main__ import run; run({BENCHMARK})"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        benchmark = int(process.stdout.readline())
        try:
            process.send_signal(signal.SIGINT)
            assert process.wait(20) == -signal.SIGINT
        finally:
            process.kill()
            os.kill(benchmark, signal.SIGTERM)


def test_page_gets_only_the_table_of_a_benchmark() -> None:
    page = "# Page\n<!-- a -->\nold\n<!-- /a -->\nText.\n<!-- b -->\nkept\n<!-- /b -->\n"
    output = "round 1\n| x |\n| - |\nMISSED: x 2 (goal: at most 1)\n"
    assert with_table(page, "a", output, "Today.") == page.replace("old\n", "\n| x |\n| - |\n\nToday.\n\n")


def test_failed_benchmark_leaves_the_page_unchanged() -> None:
    page = "<!-- a -->\nold\n<!-- /a -->\n"
    assert with_table(page, "a", "Traceback (most recent call last):\n", "Today.") == page


@pytest.mark.parametrize(("options", "table"), [([], "old"), (["--spegel", "spegel"], "| new |")])
def test_table_with_spegels_columns_is_replaced_only_with_spegel(
    options: list[str], table: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, page = tmp_path / "other.md", tmp_path / "page.md"
    other.write_text("<!-- memory -->\nold\n<!-- /memory -->\n")
    page.write_text("<!-- cloud -->\nold\n<!-- /cloud -->\n")

    def run(_command: list[str]) -> tuple[str, int]:
        return "| new |\n", 0

    monkeypatch.setattr(runner, "PAGES", (other, page))
    monkeypatch.setattr(runner, "run", run)
    monkeypatch.setattr(runner.processors, "since", lambda _ticks: SimpleNamespace(busy=1.0, kept_back=0.0))
    monkeypatch.setattr(sys, "argv", ["bench", "cloud", *options])
    assert runner.main() == 0
    assert table in page.read_text().splitlines()
    assert "old" in other.read_text().splitlines()


@pytest.mark.parametrize(
    ("requests", "millicores"), [({"cpu": "500m"}, 500), ({"cpu": 1}, 1000), ({"cpu": "0.25"}, 250), ({}, 100)]
)
def test_busy_node_reads_the_request_as_the_chart_does(requests: dict[str, object], millicores: int) -> None:
    assert request_in({"peerd": {"resources": {"requests": requests}}}) == millicores


@pytest.mark.parametrize("name", BENCHMARKS)
def test_page_has_a_table_of_each_benchmark(name: str) -> None:
    page = page_of(name).read_text()
    assert "\n| " in page[page.index(f"<!-- {name} -->\n") : page.index(f"<!-- /{name} -->\n")]
