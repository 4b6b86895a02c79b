"""Prints the measurements of tests as tables at the end of the run, also if the tests ran in several processes."""

from collections import Counter
from collections.abc import Callable, Mapping

import pytest

Figures = Callable[[str, Mapping[str, object]], None]

_PROPERTY = "figures"
_SLOWEST_FILES = 60
_SLOW_SECONDS = 10


@pytest.fixture
def figures(record_property: Callable[[str, object], None]) -> Figures:
    """`figures(table, {column: cell, …})` adds a row to a table."""
    return lambda table, cells: record_property(_PROPERTY, [table, {name: str(cell) for name, cell in cells.items()}])


def print_tables(terminal: pytest.TerminalReporter) -> None:
    """Print the tables."""
    tables: dict[str, list[dict[str, str]]] = {}
    for reports in terminal.stats.values():
        for report in reports:
            properties = report.user_properties if getattr(report, "when", None) == "call" else ()
            for name, value in properties:
                if name == _PROPERTY:
                    tables.setdefault(value[0], []).append(value[1])
    for table, lines in tables.items():
        terminal.section(table)
        columns = list(dict.fromkeys(name for line in lines for name in line))
        widths = [max(len(text) for text in [name, *(line.get(name, "") for line in lines)]) for name in columns]
        for cells in [dict(zip(columns, columns, strict=True)), *lines]:
            parts = [cells.get(name, "").ljust(width) for name, width in zip(columns, widths, strict=True)]
            terminal.line("  ".join(parts).rstrip())


def print_slowest_files(terminal: pytest.TerminalReporter) -> None:
    """Print the files that took longest, including their fixtures."""
    seconds: Counter[str] = Counter()
    for reports in terminal.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration  # type: ignore[assignment]
    slowest = [(file, spent) for file, spent in seconds.most_common(_SLOWEST_FILES) if spent >= _SLOW_SECONDS]
    if slowest:
        terminal.section(f"slowest files, of {len(seconds)} with {seconds.total():.0f} s")
    for file, spent in slowest:
        terminal.line(f"{spent:5.0f} s  {file}")
