"""The docs describe every metric and every alert, and no others."""

import re

import pytest

from app.observability.metrics import FILTER_REFUSALS, UPSTREAM_REFUSALS, Metrics
from tests.docs.markdown import ROOT, Page
from tests.observability.prometheus import alerts

ALERTS, METRICS = Page.named("docs/alerts.md"), Page.named("docs/metrics.md")
FAMILIES = {
    family.name + ("_total" if family.type == "counter" else ""): family
    for family in Metrics("some node").registry.collect()
    if family.name.startswith("peerd_")
}


def section(page: Page, heading: str) -> str:
    """The text under a heading, up to the next heading of its level."""
    level = re.escape(heading.split(" ", maxsplit=1)[0])
    (found,) = re.findall(rf"^{re.escape(heading)}\n(.*?)(?=^{level} |\Z)", page.text, re.MULTILINE | re.DOTALL)
    return str(found)


def rows() -> dict[str, tuple[str, str]]:
    """The table of metrics: labels and meaning, by name."""
    return {name: (labels, meaning) for name, labels, meaning in _lines()}


def _lines() -> list[tuple[str, str, str]]:
    return re.findall(r"^\| `(peerd_\w+)(?:\{(.*?)\})?` \| (.*) \|$", section(METRICS, "## Metrics"), re.MULTILINE)


def test_table_lists_exactly_the_metrics() -> None:
    assert sorted(rows()) == sorted(FAMILIES)
    assert len(_lines()) == len(rows())


@pytest.mark.parametrize("name", FAMILIES)
def test_rows_are_complete(name: str) -> None:
    """The page states the types in a sentence above the table."""
    _labels, meaning = rows()[name]
    kind = "counter" if name.endswith("_total") else "histogram" if name in list(rows())[:5] else "gauge"
    assert kind == FAMILIES[name].type
    assert len(meaning) > 20


def test_labels_match_the_code() -> None:
    documented = {name: re.findall(r"\w+", labels) for name, (labels, _) in rows().items()}
    # For a metric without samples, only the collector knows the labels.
    collectors = Metrics("some node").registry._collector_to_names
    assert documented == {
        name: list(collector._labelnames)
        for collector, names in collectors.items()
        for name in names
        if name in FAMILIES and hasattr(collector, "_labelnames")
    }


def test_all_refusal_reasons_are_documented() -> None:
    assert {f"`{reason}`" for reason in UPSTREAM_REFUSALS} <= set(
        re.findall(r"`\w+`", rows()["peerd_upstream_refused_total"][1])
    )
    documented = re.findall(
        r"`(\w+)`", "".join(re.findall(r"^- (.*?):", section(ALERTS, "### PeerdFiltersRefused"), re.MULTILINE))
    )
    assert sorted(documented) == sorted(FILTER_REFUSALS)


def test_headings_are_exactly_the_alerts() -> None:
    assert re.findall(r"^### (\w+)$", section(ALERTS, "## Alerts"), re.MULTILINE) == list(alerts())


@pytest.mark.parametrize(("name", "alert"), alerts().items(), ids=alerts())
def test_runbook_url_leads_to_the_alerts_section(name: str, alert: dict[str, dict[str, str]]) -> None:
    path, _, anchor = alert["annotations"]["runbook_url"].partition("#")
    assert ROOT / path == ALERTS.path
    assert anchor == name.lower()
    assert anchor in ALERTS.anchors
    assert section(ALERTS, f"### {name}").strip().startswith(f"*{alert['labels']['severity'].capitalize()}.* ")
