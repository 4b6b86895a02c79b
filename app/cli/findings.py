"""Prints findings, in the same form for all commands."""

from collections.abc import Sequence

import click

from app.api.models import Report
from app.doctor.finding import Finding, Severity, counted

_COLOURS = {Severity.OK: "green", Severity.WARNING: "yellow", Severity.FAILED: "red"}
_NAMES_MAX = 10


def show_finding(finding: Finding) -> None:
    """Print a finding, with its verdict in colour."""
    verdict = finding.verdict
    click.echo(click.style(verdict, fg=_COLOURS[verdict]) + str(finding).removeprefix(verdict))


def show_remedy(remedy: str | None) -> None:
    """Print the remedy of a report without indentation, so that it can be copied into a file."""
    # A node of 0.5.0 sends a command, which may reset the image, or delete the objects of a parent chart.
    if remedy is not None and not remedy.startswith("helm "):
        click.echo(f"\nTo apply this advice, set:\n{remedy}")


def show_report(report: Report, *, names_nodes: bool) -> None:
    """Print all findings, the nodes whose findings are unknown, and the remedy."""
    for one in report.findings:
        show_finding(Finding.of_api(one))
        if names_nodes:
            click.echo(f"         reported by {_names(one.nodes)}")
    if report.nodes and not report.findings:
        show_finding(Finding("findings", Severity.OK, f"none on {counted(report.nodes, 'node')}"))
    for unknown in report.unknown:
        click.echo(f"unknown  {_names(unknown.nodes)}: {unknown.why}")
    show_remedy(report.remedy)


def _names(nodes: Sequence[str]) -> str:
    hidden_count = len(nodes) - _NAMES_MAX
    return ", ".join(nodes[:_NAMES_MAX]) + (f" and {hidden_count} more" if hidden_count > 0 else "")
