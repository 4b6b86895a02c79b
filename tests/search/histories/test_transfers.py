"""Copies, deadlines and rates of whole nodes, on the virtual clock. Each scenario also checks the clients' bytes."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from tests.search.histories.transfers.scenario import (
    CHUNK_BYTES,
    COMES_BACK,
    FALLS_BACK,
    KIB,
    KILLED,
    LAZY,
    MIB,
    SILENT,
    SIZE,
    STARVED_SECONDS,
    Scenario,
)
from tests.search.histories.transfers.worker import Play, playing
from tests.search.histories.versions import FILE, IMAGES, MODEL
from tests.support.seeds import SEED

pytestmark = pytest.mark.search

IMAGE, PRIVATE_IMAGE, _ = IMAGES
ONE_COPY = pytest.approx(1, abs=0.001)
"""A configuration adds a few bytes."""

DEADLINE_SECONDS, AFTER_DEADLINE_SECONDS = 2.0, 0.25
"""How long a node waits for a silent peer, and then for each further one, as docs/development/swarm.md says."""

HEALTHY_SECONDS = 0.75
"""A pull without a failure or a limit takes less."""


@pytest.fixture(scope="module")
def play() -> Iterator[Play]:
    with playing(SEED) as play:
        yield play


# Copies


@pytest.mark.parametrize("tag", [IMAGE, FILE, MODEL])
def test_crowd_costs_one_copy_and_one_lookup_for_each_node(play: Play, tag: str) -> None:
    measured = play(Scenario(tag, pulling="abcde"))
    assert measured.copies == ONE_COPY
    assert measured.name_requests == 5
    assert measured.manifest_downloads == (tag == IMAGE)
    assert measured.seconds < HEALTHY_SECONDS


def test_crowd_with_a_pull_secret_costs_one_copy(play: Play) -> None:
    assert play(Scenario(PRIVATE_IMAGE, pulling="abc")).copies == ONE_COPY


def test_crowd_waits_for_a_slow_upstream(play: Play) -> None:
    """Each chunk takes longer than a silent peer may."""
    measured = play(Scenario(FILE, pulling="abc", size=2 * CHUNK_BYTES, upstream_rate=64 * KIB))
    assert measured.copies == ONE_COPY
    assert measured.seconds < 2 * CHUNK_BYTES / (64 * KIB) + HEALTHY_SECONDS


@pytest.mark.parametrize("tag", [IMAGE, PRIVATE_IMAGE, FILE, MODEL])
def test_second_node_takes_everything_from_its_peer(play: Play, tag: str) -> None:
    measured = play(Scenario(tag, holding="a", pulling="b"))
    assert (measured.copies, measured.manifest_downloads, measured.peer_copies) == (0, 0, ONE_COPY)
    assert measured.seconds < HEALTHY_SECONDS


# Silent and slow peers


@pytest.mark.parametrize(("how", "seconds"), [(SILENT, DEADLINE_SECONDS), (KILLED, 0)])
def test_upstream_replaces_a_failed_holder_within_the_deadline(play: Play, how: str, seconds: float) -> None:
    measured = play(Scenario(IMAGE, holding="a", pulling="b", failing={"a": how}))
    assert measured.copies == ONE_COPY
    assert measured.seconds < seconds + HEALTHY_SECONDS


def test_silent_holders_share_the_deadline(play: Play) -> None:
    measured = play(Scenario(IMAGE, holding="abc", pulling="d", failing=dict.fromkeys("abc", SILENT)))
    assert measured.copies == ONE_COPY
    assert measured.seconds < DEADLINE_SECONDS + 2 * AFTER_DEADLINE_SECONDS + HEALTHY_SECONDS


def test_other_holder_replaces_a_silent_holder(play: Play) -> None:
    measured = play(Scenario(IMAGE, holding="ab", pulling="c", failing={"a": SILENT}))
    assert measured.copies == 0
    assert measured.seconds < DEADLINE_SECONDS + HEALTHY_SECONDS


@pytest.mark.parametrize("how", [SILENT, KILLED])
def test_upstream_sends_the_rest_if_the_holder_fails_meanwhile(play: Play, how: str) -> None:
    measured = play(Scenario(FILE, holding="a", pulling="b", rates={"a": 4 * MIB}, failing={"a": how}, fails_after=0.8))
    assert 0 < measured.copies < 1
    assert measured.seconds < 0.8 + DEADLINE_SECONDS + HEALTHY_SECONDS


def test_crowd_with_a_silent_home_costs_one_copy(play: Play) -> None:
    """The tag, the manifest and the chunks have separate homes, and each has its own deadline."""
    measured = play(Scenario(IMAGE, pulling="abc", idle="d", failing={"d": SILENT}))
    assert measured.copies == ONE_COPY
    assert measured.seconds < 3 * DEADLINE_SECONDS + HEALTHY_SECONDS


@pytest.mark.parametrize("how", [SILENT, KILLED])
def test_crowd_replaces_a_failed_lease_holder(play: Play, how: str) -> None:
    """Upstream sends again only what the failed node has not passed on. Node b is the first, as the file's owner."""
    measured = play(Scenario(FILE, pulling="abc", upstream_rate=4 * MIB, failing={"b": how}, fails_after=0.5))
    assert 1 < measured.copies < 1.5
    assert measured.seconds < 1.5 + DEADLINE_SECONDS + HEALTHY_SECONDS


def test_slow_holder_is_left_for_another_holder(play: Play) -> None:
    measured = play(Scenario(IMAGE, holding="ab", pulling="c", rates={"a": 64 * KIB}))
    assert measured.copies == 0
    assert measured.seconds < 1 + HEALTHY_SECONDS


@pytest.mark.parametrize("pulling", ["b", "bc"])
def test_failover_around_the_only_holder_costs_at_most_one_copy(play: Play, pulling: str) -> None:
    measured = play(Scenario(FILE, holding="a", pulling=pulling, rates={"a": 128 * KIB}))
    assert 0 < measured.copies <= 1
    assert measured.seconds < 0.6 * SIZE / (128 * KIB)


def test_slow_holder_is_enough_while_upstream_is_down(play: Play) -> None:
    measured = play(Scenario(IMAGE, holding="a", pulling="b", rates={"a": 256 * KIB}, is_upstream_down=True))
    assert 1 <= measured.peer_copies < 1.1
    assert measured.seconds < 1.2 * SIZE / (256 * KIB)


# Starved nodes


def test_starved_crowd_is_slow_but_costs_one_copy(play: Play) -> None:
    measured = play(Scenario(IMAGE, pulling="abcde", starved="abcde", size=CHUNK_BYTES))
    assert measured.copies == pytest.approx(1, abs=0.01)
    # The waiting nodes pause between their requests, so that the downloading ones get the CPU time.
    assert STARVED_SECONDS <= measured.seconds <= 1.5 * STARVED_SECONDS


@pytest.mark.parametrize("starved", "ab")
def test_containerd_is_not_sent_away_while_a_starved_peer_replies(play: Play, starved: str) -> None:
    """The other node waits for the chunk's owner for longer than --mirror-timeout, and then asks upstream itself."""
    measured = play(Scenario(IMAGE, pulling="ab", starved=starved, size=CHUNK_BYTES))
    assert measured.copies < 2.01
    assert measured.seconds < STARVED_SECONDS + HEALTHY_SECONDS


def starved_pull(pulling: str, tag: str = IMAGE, **changes: Any) -> Scenario:
    """Starved nodes pull an image with two large layers."""
    return replace(Scenario(tag, pulling, starved=pulling, size=16 * MIB, containerd=FALLS_BACK), **changes)


@pytest.mark.parametrize("holding", ["", "b"], ids=["first node", "from a peer"])
@pytest.mark.parametrize("tag", [IMAGE, PRIVATE_IMAGE])
def test_starved_node_leaves_large_layers_to_containerd(play: Play, tag: str, holding: str) -> None:
    measured = play(starved_pull("a", tag, holding=holding, idle="c"))
    assert measured.declined == 2
    assert measured.copies + measured.peer_copies < 0.001


def test_starved_node_sends_the_layers_if_containerd_comes_back(play: Play) -> None:
    measured = play(starved_pull("a", containerd=COMES_BACK))
    assert (measured.declined, measured.copies) == (2, ONE_COPY)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"starved": ""}, id="it has CPU time"),
        pytest.param({"size": 4 * MIB}, id="the layers are small"),
        pytest.param({"containerd": None}, id="containerd would not fall back"),
        pytest.param({"holding": "b", "is_upstream_down": True}, id="the registry is down"),
        pytest.param({"options": {"download_limit": "1GiB"}}, id="--download-limit"),
        pytest.param({"options": {"cluster_upstream_limit": "1GiB"}}, id="--cluster-upstream-limit"),
    ],
)
def test_node_does_not_step_aside(play: Play, changes: dict[str, Any]) -> None:
    assert play(starved_pull("a", **changes)).declined == 0


def test_starved_crowd_does_not_step_aside(play: Play) -> None:
    assert play(starved_pull("abcde")).declined == 0


def test_starved_crowd_at_a_holder_leaves_each_layer_to_one_containerd_at_most(play: Play) -> None:
    assert play(starved_pull("bcde", holding="a")).declined <= 2


# Reading ahead


def test_lazy_pull_costs_only_the_beginning_of_a_layer(play: Play) -> None:
    measured = play(Scenario(IMAGE, pulling="a", size=40 * MIB, containerd=LAZY))
    assert measured.copies == pytest.approx(4 / 40, abs=0.001)


def test_nothing_is_read_ahead_from_a_peer(play: Play) -> None:
    measured = play(Scenario(IMAGE, holding="a", pulling="b", containerd=LAZY))
    assert measured.copies + measured.peer_copies < 0.001


# Bandwidth limits


@pytest.mark.parametrize("holding", ["", "a"], ids=["from upstream", "from a peer"])
def test_download_limit_is_kept_and_used(play: Play, holding: str) -> None:
    measured = play(Scenario(FILE, holding=holding, pulling="b", options={"download_limit": "1MiB"}))
    assert SIZE / measured.seconds == pytest.approx(MIB, rel=0.05)
    assert measured.copies == (0 if holding else ONE_COPY)


def test_upload_limit_is_kept_without_a_second_copy(play: Play) -> None:
    """A node that has been idle may send the bytes of one second at once, and then begin another chunk."""
    measured = play(Scenario(FILE, holding="a", pulling="b", options={"upload_limit": "1MiB"}))
    assert (SIZE - MIB - CHUNK_BYTES) / MIB <= measured.seconds < SIZE / MIB + HEALTHY_SECONDS
    assert measured.copies == 0


@pytest.mark.parametrize(("pulling", "idle"), [("abc", ""), ("a", "bc")], ids=["all nodes", "one node"])
def test_cluster_shares_its_upstream_limit(play: Play, pulling: str, idle: str) -> None:
    tags, options = {"b": IMAGE, "c": MODEL}, {"cluster_upstream_limit": "1MiB"}
    measured = play(Scenario(FILE, pulling=pulling, idle=idle, other_tags=tags, options=options))
    assert measured.copies == pytest.approx(len(pulling), abs=0.001)
    assert measured.copies * SIZE / measured.seconds == pytest.approx(MIB, rel=0.05)


def test_long_wait_for_a_limit_is_no_failure(play: Play) -> None:
    """The pull waits for 8 s: longer than --mirror-timeout, and than nodes wait for a silent lease holder."""
    measured = play(Scenario(IMAGE, pulling="abc", size=CHUNK_BYTES, options={"cluster_upstream_limit": "32KiB"}))
    assert measured.copies == pytest.approx(1, abs=0.01)
    assert measured.seconds == pytest.approx(8, rel=0.1)
