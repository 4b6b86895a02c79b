"""Which pulls count as bypasses, which cause they get, and when their finding ends."""

from typing import Any

import pytest

from app.doctor import bypass_causes
from app.doctor.bypasses import Bypasses
from app.doctor.finding import Addition
from app.errors import (
    PeerdError,
    Unobtainable,
    UpstreamDenied,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamUnresolved,
    UpstreamUntrusted,
)
from app.pull_tracker.record import Bytes, Pull
from app.settings import MirroredRegistry

CONFIGURATION = bypass_causes.BypassCause("config_path: not set", "set it", seconds=bypass_causes.LASTING_SECONDS)


class Node:
    def __init__(self, hosts: str = "r.test") -> None:
        self.now = 1000.0
        self.counted: list[tuple[str, int]] = []
        mirrored = [MirroredRegistry.parse(one) for one in hosts.split()]
        self.bypasses = Bypasses(mirrored, lambda *counted: self.counted.append(counted), lambda: self.now)

    def pull(self, registry: str = "r.test", *, supplied: int = 0, **fields: Any) -> None:
        """A pull of 100 bytes in ten seconds, after a pause."""
        self.now += 20
        fields = {"bytes": Bytes(peer=supplied, bypassed=100 - supplied)} | fields
        self.bypasses.pulled(Pull(image=f"{registry}/app:1", registry=registry, began_at=self.now - 10, **fields))

    def lines(self) -> str:
        return "\n".join(one.line for one in self.bypasses.findings().values())


@pytest.mark.parametrize(
    ("fields", "counted"),
    [
        ({"supplied": 30}, [("r.test", 70)]),
        ({"supplied": 100}, []),
        ({"is_before_peerd": True}, []),
        ({"is_excluded": True}, []),
    ],
)
def test_bypassed_bytes_of_a_record_are_counted(fields: dict[str, Any], counted: list[tuple[str, int]]) -> None:
    node = Node()
    node.pull(**fields)
    assert node.counted == counted


def test_snapshotter_explains_a_bypass_until_it_reads_through_the_node() -> None:
    node = Node()
    node.pull(snapshotter="soci")
    assert "the snapshotter soci" in node.lines()
    node.pull(snapshotter="soci", bytes=Bytes(lazy=100))
    assert node.lines() == ""


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (UpstreamForbidden("secret", reason="address"), "--upstream-allow"),
        (UpstreamForbidden("secret", reason="redirect"), "token server with https://"),
        (UpstreamForbidden("secret", reason="userinfo"), "correct that URL"),
        (UpstreamUntrusted("secret"), "--upstream-ca"),
        (UpstreamDenied("secret", status=401), "imagePullSecrets"),
        (UpstreamUnresolved("secret", host="r.test"), "DNS"),
        (UpstreamDown("secret"), "cannot reach"),
        (UpstreamDenied("secret", status=401, redirected_to="other.test"), "redirects to other.test"),
        (Unobtainable("secret"), "--mirror-timeout"),
    ],
)
def test_error_explains_a_bypass_but_is_none(error: PeerdError, words: str) -> None:
    node = Node()
    node.bypasses.declined("r.test", error)
    node.bypasses.declined("r.test", Unobtainable("a later time-out"))
    assert node.lines() == ""
    node.pull()
    assert words in node.lines()
    assert "secret" not in node.lines()


def test_unanswered_challenge_explains_a_bypass() -> None:
    node = Node()
    node.bypasses.challenged("r.test")
    node.pull()
    assert bypass_causes.REFUSED.why in node.lines()


def test_answered_challenge_explains_nothing() -> None:
    node = Node()
    node.bypasses.challenged("r.test")
    node.bypasses.got_credential("r.test")
    node.pull()
    node.bypasses.explain({"r.test": None})
    assert bypass_causes.UNKNOWN.why in node.lines()


def test_challenge_does_not_hide_a_time_out() -> None:
    node = Node()
    node.bypasses.challenged("r.test")
    node.bypasses.declined("r.test", Unobtainable("a time-out"))
    node.bypasses.challenged("r.test")
    node.pull()
    assert bypass_causes.NO_SOURCE.why in node.lines()


def test_error_of_an_earlier_pull_explains_nothing() -> None:
    node = Node()
    node.bypasses.declined("r.test", UpstreamDenied("log in", status=401))
    node.bypasses.challenged("r.test")
    node.pull(supplied=100)
    node.pull()
    node.bypasses.explain({"r.test": None})
    assert bypass_causes.UNKNOWN.why in node.lines()


@pytest.mark.parametrize(
    ("hosts", "registry", "words", "added"),
    [
        ("r.test", "other.test", "not mirrored", "other.test"),
        ("r.test", "Other.test", "lower case", "other.test"),
        ("r.test", "R.test", "lower case", None),
        ("_default", "private.test", "private address", "private.test"),
    ],
)
def test_remedy_for_a_name(hosts: str, registry: str, words: str, added: str | None) -> None:
    node = Node(hosts)
    node.bypasses.declined(registry, UpstreamForbidden("", reason="address"))
    node.pull(registry)
    assert words in node.lines()
    assert node.bypasses.findings()[registry].addition == (added and Addition("hosts", added))


def test_finding_ends_with_a_pull_through_the_node() -> None:
    node = Node()
    node.pull()
    node.bypasses.explain({"r.test": CONFIGURATION})
    node.pull(bytes=Bytes(present=100))
    assert "config_path" in node.lines(), "a pull without a download shows nothing"
    node.pull(supplied=100)
    assert node.lines() == ""


def test_finding_ends_when_the_configuration_is_repaired() -> None:
    node = Node()
    node.pull()
    node.bypasses.explain({"r.test": CONFIGURATION})
    node.bypasses.explain({"r.test": None})
    assert node.lines() == ""


@pytest.mark.parametrize(("error", "stays"), [(UpstreamDown(""), False), (UpstreamUntrusted(""), True)])
def test_only_a_passing_cause_ends_soon_by_itself(error: PeerdError, stays: bool) -> None:
    node = Node()
    node.bypasses.declined("r.test", error)
    node.pull()
    node.now += bypass_causes.PASSING_SECONDS
    assert bool(node.lines()) is stays


def test_node_that_mirrors_nothing_counts_without_a_finding() -> None:
    node = Node(hosts="")
    node.pull()
    assert (node.counted, node.lines()) == ([("r.test", 100)], "")


@pytest.mark.parametrize(
    ("host", "is_proposed"),
    [("MinIO.corp:9000", True), ("10.0.0.7", True), ("169.254.169.254", False), ("127.0.0.1:2379", False)],
)
def test_redirected_reads_are_a_finding(host: str, is_proposed: bool) -> None:
    node = Node()
    for _ in range(2):
        node.bypasses.redirected(host, UpstreamForbidden("private", reason="address"), 512)
    (finding,) = node.bypasses.findings().values()
    assert (finding.subject, finding.size_bytes) == (host.lower(), 1024)
    assert finding.addition == (Addition("upstream_allow", host.lower()) if is_proposed else None)
    assert node.counted == [(host.lower(), 512)] * 2
