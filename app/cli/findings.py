"""Prints findings (the results of the checks in `app.doctor`), in the same form for all commands."""

from collections.abc import Sequence

import click

from app.api.models import Report
from app.doctor.finding import Finding, Severity, counted

_COLOURS = {Severity.OK: "green", Severity.WARNING: "yellow", Severity.FAILED: "red"}
_NAMES_MAX = 10


def show_finding(finding: Finding) -> None:
    """Print a finding, with its severity in colour."""
    verdict = finding.verdict
    click.echo(click.style(verdict, fg=_COLOURS[verdict]) + str(finding).removeprefix(verdict))


def show_remedy(remedy: str | None) -> None:
    """Print the settings that a report suggests, without indentation, so that they can be copied into a file."""
    if remedy is not None:
        click.echo(f"\nTo apply this advice, set:\n{remedy}")


def show_report(report: Report, *, names_nodes: bool) -> None:
    """Print all findings, the nodes whose findings are unknown, and the suggested settings.

    If `names_nodes` is true, each finding is followed by the nodes that report it.
    """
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
