"""Prints the results of a benchmark. `python -m bench` copies the table to the manual, and nothing else."""

import statistics
from collections.abc import Iterable, Sequence


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a Markdown table, aligned for the terminal. The first column names the row, and the others hold figures."""
    lines = [columns, *rows]
    first, *others = (max(3, *map(len, cells)) for cells in zip(*lines, strict=True))
    lines.insert(1, ["-" * first, *(":".rjust(width, "-") for width in others)])
    for name, *figures in lines:
        print(f"| {' | '.join([name.ljust(first), *map(str.rjust, figures, others, strict=True)])} |", flush=True)


def median_and_range(seconds: Sequence[float], *, decimals: int = 1) -> str:
    """Format the times of several rounds."""
    return f"{statistics.median(seconds):.{decimals}f} s ({min(seconds):.{decimals}f} to {max(seconds):.{decimals}f})"


def check(name: str, value: float, *, at_most: float) -> bool:
    """Print and return whether a figure meets its goal."""
    is_met = value <= at_most
    print(f"{'met' if is_met else 'MISSED'}: {name} {value:.3g} (goal: at most {at_most:g})", flush=True)
    return is_met
