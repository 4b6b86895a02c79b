"""The findings of several nodes in one report, and its remedy."""

from dataclasses import replace

import yaml

from app.doctor.finding import Addition, Finding, Severity, failed, warning
from app.doctor.helm_advice import HelmRelease, remedy, worded
from app.doctor.report import report_of
from app.settings import load_settings

SETTINGS = load_settings({"hosts": "docker.io http://plain.test:5000", "upstream_allow": "*.example"}, {})
RELEASE = HelmRelease("cache", "tools", ("peerd",))


def unmirrored(registry: str) -> Finding:
    return Finding(registry, Severity.WARNING, "not mirrored", size_bytes=10, addition=Addition("hosts", registry))


def test_equal_findings_are_merged_with_one_remedy() -> None:
    broken = failed("config_path", "not set", None)
    by_node = {"b": [unmirrored("x.test"), unmirrored("y.test"), broken], "a": [unmirrored("x.test")], "c": []}
    report = report_of(by_node, {"e": "silent", "d": "silent"}, SETTINGS, None)
    assert [(one.subject, one.size_bytes, one.nodes) for one in report.findings] == [
        ("config_path", 0, ["b"]),
        ("x.test", 20, ["a", "b"]),
        ("y.test", 10, ["b"]),
    ]
    assert (report.nodes, [one.nodes for one in report.unknown]) == (3, [["d", "e"]])
    assert report.remedy == "--hosts 'docker.io http://plain.test:5000 x.test y.test'"


def test_no_remedy_for_what_is_set_or_is_no_list() -> None:
    assert remedy([Addition("hosts", "docker.io"), Addition("cache_dir", "/")], SETTINGS, RELEASE) is None


def test_node_that_does_not_know_the_mirrored_registries_does_not_replace_them() -> None:
    assert remedy([Addition("hosts", "x.test")], load_settings({}, {}), RELEASE) is None


def test_values_keep_the_present_items_and_say_that_they_widen_access() -> None:
    odd = "*a'#:{\",b"
    text = str(remedy([Addition("hosts", "[fd00::1]:5000"), Addition("upstream_allow", odd)], SETTINGS, RELEASE))
    hosts = ["docker.io", "http://plain.test:5000", "[fd00::1]:5000"]
    assert yaml.safe_load(text) == {"peerd": {"hosts": hosts, "upstream": {"allow": ["*.example", odd]}}}
    assert "widens access" in text


def test_release_is_read_from_the_environment() -> None:
    environ = {"HELM_RELEASE_NAME": "platform", "HELM_RELEASE_NAMESPACE": "tools", "HELM_VALUES_PATH": "infra/peerd"}
    assert HelmRelease.of(environ | {"POD_IMAGE": "p:1"}) == HelmRelease("platform", "tools", ("infra", "peerd"), "p:1")
    assert HelmRelease.of({}) is None


def test_advice_names_helm_values_under_the_chart_except_in_commands() -> None:
    finding = warning("x", "seen", "set --hosts-dir and --node-name, or run `peerd doctor --hosts x`")
    assert worded(finding, None) == finding
    advice = "set peerd.containerd.hostsDir and --node-name, or run `peerd doctor --hosts x`"
    assert worded(finding, RELEASE) == replace(finding, advice=advice)


def test_pod_is_restarted_to_install_mirror_files() -> None:
    finding = failed("x", "seen", "correct the file, then run `peerd hosts install --hosts x` with peerd's options")
    assert worded(finding, RELEASE).advice == "correct the file, then restart peerd's pod on this node"


def test_text_of_another_node_cannot_control_the_terminal() -> None:
    assert "\x1b" not in str(failed("\x1b[2J", "\x1b[2J", "\x1b[2J", "\x1b[2J"))
