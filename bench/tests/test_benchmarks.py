"""`make bench` as its users run it."""

import os
import signal
import subprocess
import sys

import pytest

from bench.__main__ import BENCHMARKS, PAGE, with_table

BENCHMARK = ["timeit", "-n1", "-r1", "-s", "import os, time; print(os.getpid(), flush=True)", "time.sleep(60)"]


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


@pytest.mark.parametrize("name", BENCHMARKS)
def test_page_has_a_table_of_each_benchmark(name: str) -> None:
    page = PAGE.read_text()
    assert "\n| " in page[page.index(f"<!-- {name} -->\n") : page.index(f"<!-- /{name} -->\n")]
