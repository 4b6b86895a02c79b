"""Which bytes count as bypassed, which cause they get, and when their finding ends."""

import pytest

from app.containerd.store.pulls import Pull, PulledLayer
from app.content.digest import Digest
from app.doctor import causes
from app.doctor.bypasses import Bypasses
from app.doctor.finding import Addition
from app.errors import (
    PeerdError,
    Unobtainable,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamRefused,
    UpstreamUnresolved,
    UpstreamUntrusted,
)
from app.settings import MirroredRegistry

LAYER = PulledLayer(Digest.of(b"layer"), 100, is_stored=True)
CONFIGURATION = causes.Cause("config_path: not set", "set it", seconds=causes.LASTING_SECONDS)


class Node:
    def __init__(self, hosts: str = "r.test") -> None:
        self.now = 1000.0
        self.counted: list[tuple[str, int]] = []
        mirrored = [MirroredRegistry.parse(one) for one in hosts.split()]
        self.bypasses = Bypasses(mirrored, lambda *counted: self.counted.append(counted), lambda: self.now)

    def pull(self, registry: str = "r.test", *, supplied: int = 0, layer: PulledLayer = LAYER) -> None:
        """A pull of ten seconds, after a pause."""
        self.now += 20
        if supplied:
            self.bypasses.supplies.add(layer.digest, supplied)
        self.bypasses.pulled(Pull(registry, self.now - 10, (layer,)))

    def lines(self) -> str:
        return "\n".join(one.line for one in self.bypasses.findings().values())


@pytest.mark.parametrize(
    ("supplied", "counted"), [(0, [("r.test", 100)]), (30, [("r.test", 70)]), (100, []), (150, [])]
)
def test_bytes_that_were_not_supplied_are_counted(supplied: int, counted: list[tuple[str, int]]) -> None:
    node = Node()
    node.pull(supplied=supplied)
    assert node.counted == counted


@pytest.mark.parametrize("is_stored", [True, False], ids=["pulled", "prepared"])
def test_supplied_layer_does_not_excuse_its_next_download(is_stored: bool) -> None:
    node = Node()
    node.pull(supplied=100, layer=PulledLayer(LAYER.digest, 100, is_stored))
    node.pull()
    assert node.counted == [("r.test", 100)]


@pytest.mark.parametrize(("supplied", "counted"), [(0, [("r.test", 100)]), (100, [])])
def test_overlapping_pulls_download_a_common_layer_once(supplied: int, counted: list[tuple[str, int]]) -> None:
    node = Node()
    node.pull(supplied=supplied)
    node.bypasses.pulled(Pull("r.test", node.now - 1, (LAYER,)))
    node.bypasses.pulled(Pull("r.test", node.now + 1, (PulledLayer(LAYER.digest, 100, True, is_discarded=True),)))
    assert node.counted == counted


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (UpstreamForbidden("secret", reason="address"), "--upstream-allow"),
        (UpstreamUntrusted("secret"), "--upstream-ca"),
        (UpstreamRefused("secret", status=401), "pull secret"),
        (UpstreamUnresolved("secret", host="r.test"), "DNS"),
        (UpstreamDown("secret"), "cannot reach"),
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
    assert "secret" not in node.lines().replace("pull secret", "")


def test_unanswered_challenge_explains_a_bypass() -> None:
    node = Node()
    node.bypasses.challenged("r.test")
    node.pull()
    assert causes.REFUSED.why in node.lines()


def test_answered_challenge_explains_nothing() -> None:
    node = Node()
    node.bypasses.challenged("r.test")
    node.bypasses.got_credential("r.test")
    node.pull()
    node.bypasses.explain({"r.test": None})
    assert causes.UNKNOWN.why in node.lines()


def test_challenge_does_not_hide_a_time_out() -> None:
    node = Node()
    node.bypasses.challenged("r.test")
    node.bypasses.declined("r.test", Unobtainable("a time-out"))
    node.bypasses.challenged("r.test")
    node.pull()
    assert causes.NO_SOURCE.why in node.lines()


def test_error_of_an_earlier_pull_explains_nothing() -> None:
    node = Node()
    node.bypasses.declined("r.test", UpstreamRefused("log in", status=401))
    node.bypasses.challenged("r.test")
    node.pull(supplied=100)
    node.pull()
    node.bypasses.explain({"r.test": None})
    assert causes.UNKNOWN.why in node.lines()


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
    node.pull(layer=PulledLayer(LAYER.digest, 100, is_stored=False))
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
    node.now += causes.PASSING_SECONDS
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
