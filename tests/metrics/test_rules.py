"""The original rules: they are valid, refer to existing metrics, and fire at the right time."""

import re

import pytest

from app.observability.metrics import Metrics
from tests.metrics.dashboard import DASHBOARD, queries
from tests.metrics.prometheus import RULES, accelerated_rules, alerts, promtool, rules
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


@pytest.mark.system
def test_rules_pass_their_unit_tests() -> None:
    assert "SUCCESS" in promtool("test", "rules", TEST)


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
