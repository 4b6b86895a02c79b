"""Merges the findings of nodes into the report that commands and the page show. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from app.api import models
from app.doctor.chart import Release, remedy
from app.doctor.finding import Finding, Severity
from app.settings import Settings


def report_of(
    by_node: Mapping[str, Sequence[Finding]], unknown: Mapping[str, str], settings: Settings, release: Release | None
) -> models.Report:
    """List equal findings once, failures first. `unknown` says for each other node why its findings are missing."""
    sizes: dict[Finding, dict[str, int]] = {}
    for node, findings in sorted(by_node.items()):
        for finding in findings:
            sizes.setdefault(replace(finding, size_bytes=0), {})[node] = finding.size_bytes
    failures_first = sorted(sizes, key=lambda one: one.verdict is not Severity.FAILED)
    unknown_nodes: dict[str, list[str]] = {}
    for node, why in sorted(unknown.items()):
        unknown_nodes.setdefault(why, []).append(node)
    return models.Report(
        nodes=len(by_node),
        findings=[replace(one, size_bytes=sum(sizes[one].values())).to_api(list(sizes[one])) for one in failures_first],
        unknown=[models.UnknownNodes(why=why, nodes=nodes) for why, nodes in unknown_nodes.items()],
        remedy=remedy((one.addition for one in sizes if one.addition), settings, release),
    )
