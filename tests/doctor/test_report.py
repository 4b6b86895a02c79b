"""The findings of several nodes in one report, its remedy, and nodes that cannot reach each other."""

import json
import subprocess
from dataclasses import replace

import pytest

from app.doctor.chart import Release, remedy, worded
from app.doctor.finding import Addition, Finding, Severity, failed, warning
from app.doctor.neighbours import FAILURES_MIN, Neighbours, neighbours_of
from app.doctor.report import report_of
from app.settings import load_settings

SETTINGS = load_settings({"hosts": "docker.io http://plain.test:5000", "upstream_allow": "*.example"}, {})
RELEASE = Release("cache", "tools")


def unmirrored(registry: str) -> Finding:
    return Finding(registry, Severity.WARNING, "not mirrored", size_bytes=10, addition=Addition("hosts", registry))


def test_equal_findings_are_merged_with_one_remedy() -> None:
    broken = failed("config_path", "not set", None)
    by_node = {"b": [unmirrored("x.test"), unmirrored("y.test"), broken], "a": [unmirrored("x.test")], "c": []}
    report = report_of(by_node, {"e": "older", "d": "older"}, SETTINGS, None)
    assert [(one.subject, one.size_bytes, one.nodes) for one in report.findings] == [
        ("config_path", 0, ["b"]),
        ("x.test", 20, ["a", "b"]),
        ("y.test", 10, ["b"]),
    ]
    assert (report.nodes, [one.nodes for one in report.unknown]) == (3, [["d", "e"]])
    assert report.remedy == "--hosts 'docker.io http://plain.test:5000 x.test y.test'"


def test_no_remedy_for_what_is_set_or_is_no_list() -> None:
    assert remedy([Addition("hosts", "docker.io"), Addition("cache_dir", "/")], SETTINGS, RELEASE) is None


def test_helm_command_keeps_other_values_and_passes_a_shell_unchanged() -> None:
    odd = "a'$(echo)\",b"
    command = remedy([Addition("hosts", "[fd00::1]:5000"), Addition("upstream_allow", odd)], SETTINGS, RELEASE)
    script = f'helm() {{ printf "%s\\n" "$@"; }}; {command}'
    words = subprocess.run(["/bin/sh", "-c", script], env={}, capture_output=True, text=True, check=True).stdout.split()
    assert words[:3] == ["upgrade", "cache", "./deploy/helm"]
    assert words[5:8] == ["--namespace", "tools", "--reset-then-reuse-values"]
    assert {name: json.loads(value) for name, _, value in (word.partition("=") for word in words[9::2])} == {
        "peerd.hosts": ["docker.io", "http://plain.test:5000", "[fd00::1]:5000"],
        "peerd.upstream.allow": ["*.example", odd],
    }


def test_advice_names_helm_values_under_the_chart_except_in_commands() -> None:
    finding = warning("x", "seen", "set --hosts-dir and --node-name, or run `peerd doctor --hosts x`")
    assert worded(finding, None) == finding
    advice = "set peerd.containerd.hostsDir and --node-name, or run `peerd doctor --hosts x`"
    assert worded(finding, RELEASE) == replace(finding, advice=advice)


def test_pod_is_restarted_to_install_mirror_files() -> None:
    finding = failed("x", "seen", "correct the file, then run `peerd hosts install --hosts x`")
    assert worded(finding, RELEASE).advice == "correct the file, then restart peerd's pod on this node"


def test_text_of_another_node_cannot_control_the_terminal() -> None:
    assert "\x1b" not in str(failed("\x1b[2J", "\x1b[2J", "\x1b[2J", "\x1b[2J"))


@pytest.mark.parametrize(("others", "expected"), [("", ""), ("a", "a"), ("abde", "bd"), ("def", "df")])
def test_neighbours_are_next_in_a_ring(others: str, expected: str) -> None:
    assert neighbours_of("c", others) == set(expected)


def test_unreachable_node_and_its_neighbour_report_the_same_until_it_answers() -> None:
    asking, blocked = Neighbours("a"), Neighbours("b")
    for _ in range(FAILURES_MIN):
        assert asking.findings() == blocked.findings() == []
        asking.record({}, {"b": "connection"})
        blocked.record({"a": asking.unreachable}, {})
    assert [one.subject for one in asking.findings()] == ["node b"]
    assert blocked.findings() == asking.findings()
    asking.record({"b": blocked.unreachable}, {})
    blocked.record({"a": asking.unreachable}, {})
    assert asking.findings() == blocked.findings() == []
