"""The original rules: they are valid, refer to existing metrics, and fire at the right time."""

import json
import re
from pathlib import Path

import pytest

from app.observability.metrics import Metrics
from app.pull_tracker.record import Bytes
from tests.observability.dashboard import DASHBOARD, queries, query_of
from tests.observability.prometheus import RULES, accelerated_rules, alerts, promtool, rules
from tests.support import yaml_texts

TEST = RULES.with_name("alerts_test.yaml")
SUFFIXES = {"counter": ["_total"], "histogram": ["_bucket", "_count", "_sum"]}
SERIES = {
    family.name + suffix
    for family in Metrics("some node").registry.collect()
    for suffix in SUFFIXES.get(family.type, [""])
}


@pytest.mark.system
def test_rules_are_valid() -> None:
    assert f"{len(rules())} rules found" in promtool("check", "rules", "--lint=all", "--lint-fatal", RULES)


def tile_shows(title: str, value: float, series: dict[str, str]) -> dict[str, object]:
    """A case for promtool: a tile's value in minute 30, for the last ten minutes. Each series has a sample a minute."""
    query = query_of(title).replace("$__range", "10m")
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": "30m", "exp_samples": [{"labels": "{}", "value": value}]}],
    }


@pytest.mark.system
def test_tiles_count_each_byte_and_each_machine_once(tmp_path: Path) -> None:
    def upstream(value: float, counts: str, started_at: str) -> dict[str, object]:
        series = {"peerd_upstream_bytes_total": counts, "process_start_time_seconds": started_at}
        return tile_shows("From upstream", value, series)

    absent = 'peerd_findings{{instance="{}",kind="machines",verdict="failed"}}'
    cases = {
        "a long-running node": upstream(30, "100x24 130x6", "0x31"),
        "a new node that pulled before its first scrape": upstream(130, "_x25 100 130x5", "_x25 1480x6"),
        "a new node that is gone again": upstream(100, "_x22 100 stale", "_x22 1300 stale"),
        "a long-running node that Prometheus has only just found": upstream(0, "_x25 100x6", "_x25 0x6"),
        "a long-running node that has restarted": upstream(30, "100x24 30x6", "0x24 1480x6"),
        "a machine that two nodes miss": tile_shows("Nodes with failures", 1, {absent.format(n): "1x31" for n in "ab"}),
    }
    (tmp_path / "test.yaml").write_text(json.dumps({"tests": [{"name": name, **one} for name, one in cases.items()]}))
    assert "SUCCESS" in promtool("test", "rules", tmp_path / "test.yaml")


def test_percentiles_leave_out_pulls_that_download_nothing() -> None:
    selectors = re.findall(r"peerd_pull_duration_seconds_bucket(.*?)\[", " ".join(queries(DASHBOARD)))
    assert set(selectors) == {f'{{source!="{Bytes(present=1).main_source}"}}'}


def test_all_tiles_count_bytes_in_the_same_way() -> None:
    upstream = query_of("From upstream")
    delivered = upstream.replace("upstream", "delivered")
    assert query_of("Bypassed") == upstream.replace("upstream", "bypassed")
    assert query_of("Saved upstream bytes") == f"{delivered} - {upstream}"
    assert query_of("Upstream traffic saved") == f"1 - {upstream} / ({delivered} > 0)"


def test_unit_tests_cover_each_alert_with_and_without_fault() -> None:
    outcomes: dict[str, set[bool]] = {}
    for case in yaml_texts.parse(TEST.read_text())["tests"]:
        for one in case["alert_rule_test"]:
            outcomes.setdefault(one["alertname"], set()).add(bool(one["exp_alerts"]))
    assert outcomes == {name: {True, False} for name in alerts()}


@pytest.mark.parametrize("alert", alerts().values(), ids=alerts())
def test_alerts_have_severity_and_annotations(alert: dict[str, dict[str, str]]) -> None:
    assert alert["labels"].keys() == {"severity"}
    assert alert["labels"]["severity"] in {"critical", "warning"}
    assert alert["annotations"].keys() == {"summary", "description", "runbook_url"}


def test_rules_use_existing_metrics() -> None:
    recorded = {rule["record"] for rule in rules() if "record" in rule}
    names = {name for rule in rules() for name in re.findall(r"[\w:]*\bpeerd_[\w:]+|job\w*:[\w:]+", rule["expr"])}
    assert recorded < names, "every recorded series is used"
    assert names - recorded - SERIES == set()


def test_dashboard_uses_existing_metrics() -> None:
    names = {name for query in queries(DASHBOARD) for name in re.findall(r"\bpeerd_\w+", query)}
    assert names
    assert names - SERIES == set()


def test_accelerated_rules_differ_only_in_durations() -> None:
    pace = re.compile(r"\[\d+[smh]\]")
    accelerated = [rule for group in accelerated_rules()["groups"] for rule in group["rules"]]
    for rule, fast in zip(rules(), accelerated, strict=True):
        assert pace.sub("", fast["expr"]) == pace.sub("", rule["expr"])
        assert {**fast, "expr": "", "for": ""} == {**rule, "expr": "", "for": ""}
