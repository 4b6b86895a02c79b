"""Prints the measurements of tests as tables at the end of the run, also if the tests ran in several processes."""

from collections.abc import Callable, Mapping

import pytest

Figures = Callable[[str, Mapping[str, object]], None]

_PROPERTY = "figures"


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
