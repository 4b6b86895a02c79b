"""The record of a pull, from requests, listings and leases on a virtual clock."""

import gc
import tracemalloc
from dataclasses import replace
from typing import Any

import pytest

from app.containerd.store.pulls import PullActivity, StoredImage, StoredLayer, StoredName
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.content.source import SourceKind
from app.download.wait_cause import CONTAINERD, CPU, UPSTREAM, WaitCause
from app.observability.metrics import PULL_SOURCES
from app.pull_tracker.open_pull import (
    QUIET_SECONDS,
    REFUSED,
    SILENT_SECONDS_MAX,
    STALLED_ELSEWHERE_SECONDS,
    STALLED_SECONDS,
)
from app.pull_tracker.record import Bytes, Pull
from app.pull_tracker.tracker import OPEN_MAX, RECORDS_MAX, UNREAD_SECONDS, Tracker

START = 1000.0
ROOT, LAYER, BASE = (Digest.of(name) for name in (b"root", b"layer", b"base"))
PEER = WaitCause("peer", "b")
ALL = ByteRange(0, 100)


class Machine:
    """A containerd that pulls `r.test/app`, whose images have a base of 7 bytes and a layer of 100."""

    def __init__(self, *, since: float = START) -> None:
        self.now = START + 100
        self.ended: list[Pull] = []
        self.downloads: dict[Digest, float] = {}
        self.tracker = Tracker(self.ended.append)
        self.tracker.start(START, since)
        self.served_bytes = self.tracker.served_bytes

    def resolve(self, tag: str = "1", *, seconds: float = 0.0, error: str | None = None) -> None:
        request = self.tracker.begin(
            ManifestInRegistry("r.test", "app", tag, requester=Requester.NODE), self.now, resolves=True
        )
        self.now += seconds
        if error is None:
            request.found(ROOT if tag == "1" else Digest.of(tag.encode()))
        self.tracker.end(request, self.now, error)

    def download(
        self, *spans: ByteRange, kind: SourceKind = SourceKind.PEER, wait: WaitCause | None = PEER, seconds: float = 1.0
    ) -> None:
        request = self.tracker.begin(BlobInRegistry("r.test", "app", LAYER, requester=Requester.NODE), self.now)
        request.waits_for = lambda: wait
        self.served_bytes.requested(LAYER, 100)
        self.now += seconds
        self.served_bytes.fetched(LAYER, kind, 100)
        for span in spans or [ALL]:
            self.served_bytes.sent(LAYER, span, self.now)
        self.tracker.end(request, self.now)

    def store(self, tag: str = "1", *, layer: StoredLayer | None = None, seconds: float = 0.5, **fields: Any) -> None:
        """The layer is stored now, and the image after `seconds`."""
        layers = layer or StoredLayer(LAYER, 100, self.now), StoredLayer(BASE, 7, None)
        root = ROOT if tag == "1" else Digest.of(tag.encode())
        image = StoredImage(root, (StoredName(f"r.test/app:{tag}", self.now + seconds),), self.now - 3, layers)
        self.now += seconds + 0.1
        self.tracker.listed([replace(image, **fields)], self.now, self.now)

    def idle(self, seconds: float, leases: list[float] | None) -> None:
        self.now += seconds
        if self.tracker.check(None if leases is None else PullActivity(leases, self.downloads), self.now):
            self.tracker.listed([], self.now, self.now)

    @property
    def pull(self) -> Pull:
        (pull,) = self.tracker.records(self.now)
        assert self.ended == ([] if self.tracker.is_busy else [pull])
        return pull


@pytest.fixture
def machine() -> Machine:
    return Machine()


def test_metric_has_all_sources() -> None:
    assert Bytes._fields == PULL_SOURCES


@pytest.mark.parametrize("kind", [SourceKind.PEER, SourceKind.UPSTREAM, SourceKind.CACHE])
def test_complete_pull(machine: Machine, kind: SourceKind) -> None:
    machine.resolve(seconds=0.25)
    machine.download(kind=kind, seconds=2.0)
    assert (machine.pull.state, machine.pull.bytes) == ("running", Bytes(**{kind.value: 100}))
    machine.store()
    assert machine.pull == Pull(
        image="r.test/app:1",
        registry="r.test",
        digest=ROOT,
        began_at=START + 100,
        seconds=2.75,
        last_byte_seconds=2.25,
        bytes=Bytes(present=7, **{kind.value: 100}),
        waited_for=PEER,
        waited_seconds=2.0,
    )
    assert machine.pull.bytes.main_source == kind.value


@pytest.mark.parametrize(
    ("resolving", "waits", "unpacking", "longest"),
    [
        pytest.param(5, [PEER], 1, (UPSTREAM, 5), id="a slow answer for the tag"),
        pytest.param(0, [PEER, PEER], 3, (CONTAINERD, 3), id="slow unpacking"),
        pytest.param(0, [None, None, PEER], 0, (CONTAINERD, 2), id="containerd reads slowly"),
        pytest.param(
            0, [PEER, PEER, WaitCause("peer", "c"), WaitCause("peer", "d")], 3, (PEER, 2), id="peers together"
        ),
    ],
)
def test_longest_wait(
    machine: Machine,
    resolving: float,
    waits: list[WaitCause | None],
    unpacking: float,
    longest: tuple[WaitCause, float],
) -> None:
    machine.resolve(seconds=resolving)
    for wait in waits:
        machine.download(wait=wait)
    machine.store(seconds=unpacking)
    assert (machine.pull.waited_for, machine.pull.waited_seconds) == longest


@pytest.mark.parametrize(
    ("wait", "starved_share", "longest"),
    [
        pytest.param(PEER, 0.75, (CPU, 6), id="not a peer"),
        pytest.param(UPSTREAM, 0.75, (CPU, 6), id="not the registry"),
        pytest.param(None, 0.75, (CPU, 6), id="not containerd"),
        pytest.param(UPSTREAM, 0.25, (UPSTREAM, 6), id="a registry that is slower still"),
    ],
)
def test_starved_node_blames_its_own_cpu_time(
    machine: Machine, wait: WaitCause | None, starved_share: float, longest: tuple[WaitCause, float]
) -> None:
    request = machine.tracker.begin(BlobInRegistry("r.test", "app", LAYER, requester=Requester.NODE), machine.now)
    request.waits_for = lambda: wait
    machine.now += 8
    machine.tracker.sample(machine.now, starved_share)
    assert (machine.pull.waited_for, machine.pull.waited_seconds) == longest


def test_starvation_does_not_count_while_containerd_unpacks(machine: Machine) -> None:
    machine.resolve()
    machine.download()
    machine.now += 8
    machine.tracker.sample(machine.now, 1.0)
    machine.store(seconds=0)
    assert (machine.pull.waited_for, machine.pull.waited_seconds) == (CONTAINERD, 8)


def test_concurrent_requests_share_the_time(machine: Machine) -> None:
    machine.resolve()
    for wait in (PEER, PEER, PEER, UPSTREAM):
        machine.tracker.begin(
            BlobInRegistry("r.test", "app", LAYER, requester=Requester.NODE), machine.now
        ).waits_for = lambda wait=wait: wait
    machine.now += 4
    machine.tracker.sample(machine.now)
    assert (machine.pull.waited_for, machine.pull.waited_seconds) == (PEER, 3)


def test_layer_in_parts_counts_once(machine: Machine) -> None:
    machine.resolve()
    machine.download(ByteRange(60, 100), ByteRange(0, 45), ByteRange(30, 80), kind=SourceKind.UPSTREAM)
    machine.store()
    assert (machine.pull.bytes, machine.served_bytes.repeated_bytes) == (Bytes(present=7, upstream=100), 35)


def test_prepared_layer_counts_when_a_pull_uses_it(machine: Machine) -> None:
    served_bytes = machine.served_bytes
    served_bytes.prepared(LAYER, 100, machine.now - 50)
    assert (served_bytes.prepared_bytes, served_bytes.unused_prepared_bytes) == (0, 100)
    for _ in range(2):
        machine.resolve()
        machine.store(layer=StoredLayer(LAYER, 100, None))
    assert [one.bytes for one in machine.ended] == [Bytes(present=7, prepared=100), Bytes(present=107)]
    assert (served_bytes.prepared_bytes, served_bytes.unused_prepared_bytes) == (100, 0)


def test_prepared_layer_that_was_deleted_excuses_no_download(machine: Machine) -> None:
    machine.served_bytes.prepared(LAYER, 100, machine.now - 50)
    machine.store()
    assert (machine.pull.bytes.bypassed, machine.served_bytes.unused_prepared_bytes) == (100, 100)


def test_supplied_layer_does_not_excuse_its_next_download(machine: Machine) -> None:
    machine.resolve()
    machine.download()
    machine.store()
    machine.now += 20
    machine.store()
    assert [one.bytes.bypassed for one in machine.ended] == [0, 100]


def test_pull_that_never_asked(machine: Machine) -> None:
    machine.store()
    pull = machine.pull
    assert (pull.bytes, pull.last_byte_seconds, pull.seconds) == (Bytes(present=7, bypassed=100), 3, 3.5)
    assert (pull.waited_for, pull.is_before_peerd) == (None, False)


def test_slow_unpacking_after_a_bypass_is_known(machine: Machine) -> None:
    machine.store(seconds=10)
    assert (machine.pull.waited_for, machine.pull.waited_seconds) == (CONTAINERD, 10)


@pytest.mark.parametrize("has_asked", [False, True])
def test_time_of_a_bypass_without_new_layers_is_unknown(machine: Machine, has_asked: bool) -> None:
    if has_asked:
        machine.resolve(error=REFUSED)
    machine.store(layer=StoredLayer(LAYER, 100, None), seconds=30)
    assert machine.pull.waited_for is None


@pytest.mark.parametrize(("away_seconds", "longest"), [(30, None), (0.1, PEER)])
def test_time_after_an_error_is_unknown(machine: Machine, away_seconds: float, longest: WaitCause | None) -> None:
    machine.resolve(error=REFUSED)
    machine.now += away_seconds
    assert machine.pull.waited_for is None
    machine.download()
    machine.store()
    assert machine.pull.waited_for == longest


def test_time_before_the_first_request_is_unknown(machine: Machine) -> None:
    machine.download()
    machine.store(began_at=machine.now - 30)
    assert machine.pull.waited_for is None


def test_time_of_a_discarded_layer_that_bypassed_is_unknown(machine: Machine) -> None:
    machine.store(layer=StoredLayer(LAYER, 100, machine.now, is_discarded=True))
    assert (machine.pull.bytes.bypassed, machine.pull.last_byte_seconds, machine.pull.waited_for) == (100, None, None)


@pytest.mark.parametrize("fields", [{"is_new": False}, {"is_excluded": True}], ids=["import or new name", "excluded"])
def test_image_without_a_request_may_be_no_pull(machine: Machine, fields: dict[str, bool]) -> None:
    machine.store(**fields)
    assert machine.tracker.records(machine.now) == []


def test_pull_that_falls_back_within_a_layer(machine: Machine) -> None:
    machine.resolve()
    began_at = machine.now
    machine.download(ByteRange(0, 30))
    machine.idle(600, [began_at - 0.01])
    machine.store()
    assert (machine.pull.bytes, machine.pull.waited_for) == (Bytes(present=7, peer=30, bypassed=70), None)


def test_challenge_and_overlapping_pulls_of_one_name_are_one_pull(machine: Machine) -> None:
    machine.resolve(error=REFUSED)
    machine.resolve()
    machine.download()
    machine.resolve()
    assert machine.pull.error is None
    machine.store()
    assert (machine.pull.state, machine.pull.bytes.peer) == ("complete", 100)


@pytest.mark.parametrize("is_supplied", [True, False])
def test_overlapping_pulls_download_a_common_layer_once(machine: Machine, *, is_supplied: bool) -> None:
    machine.resolve("1")
    machine.resolve("2")
    if is_supplied:
        machine.download()
    layer = StoredLayer(LAYER, 100, machine.now)
    machine.store("2", layer=layer)
    machine.store("1", layer=layer)
    machine.resolve("3")  # The discarded layer is not collected yet.
    machine.store("3", layer=StoredLayer(LAYER, 100, machine.now, is_discarded=True))
    first = Bytes(present=7, peer=100) if is_supplied else Bytes(present=7, bypassed=100)
    assert [one.bytes for one in machine.ended] == [first, Bytes(present=107), Bytes(present=107)]


@pytest.mark.parametrize(
    ("error", "span", "has_lease", "state"),
    [
        pytest.param(REFUSED, None, False, "failed", id="an error of the node"),
        pytest.param(None, ALL, True, "failed", id="containerd cannot unpack"),
        pytest.param(None, ByteRange(0, 30), True, "abandoned", id="cancelled"),
        pytest.param(None, ALL, False, "unknown", id="another namespace"),
    ],
)
def test_pull_without_an_image(
    machine: Machine, error: str | None, span: ByteRange | None, state: str, *, has_lease: bool
) -> None:
    leases = [START, machine.now - 0.01] if has_lease else [START]
    machine.resolve(seconds=1, error=error)
    if span is not None:
        machine.download(span)
    machine.idle(300 if has_lease else QUIET_SECONDS / 2, leases)
    assert machine.pull.state == "running"
    machine.idle(QUIET_SECONDS, [START, machine.now])
    assert (machine.pull.state, machine.pull.error) == (state, error)
    assert (machine.pull.seconds, machine.pull.bytes.peer) == ((2, len(span)) if span else (1, 0))


def test_pull_fails_only_by_a_listing_that_began_after_its_lease_ended(machine: Machine) -> None:
    machine.resolve()
    machine.now += QUIET_SECONDS
    assert machine.tracker.check(PullActivity([], {}), machine.now)
    machine.tracker.listed([], machine.now - 0.1, machine.now)
    machine.store()
    assert machine.pull.state == "complete"


@pytest.mark.parametrize(("seconds", "leases"), [(QUIET_SECONDS, None), (SILENT_SECONDS_MAX, [START + 100])])
def test_pull_ends_without_containerd_and_despite_a_forgotten_lease(
    machine: Machine, seconds: float, leases: list[float] | None
) -> None:
    machine.resolve()
    machine.idle(seconds, leases)
    assert machine.pull.state == ("unknown" if leases is None else "failed")


@pytest.mark.parametrize(
    ("error", "seconds", "state"),
    [(None, STALLED_SECONDS, "abandoned"), (REFUSED, STALLED_ELSEWHERE_SECONDS, "failed")],
)
def test_pull_lasts_as_long_as_its_layer_grows(machine: Machine, error: str | None, seconds: float, state: str) -> None:
    leases = [machine.now]
    machine.resolve(error=error)
    machine.download(ByteRange(0, 30))
    while machine.now < START + 2 * SILENT_SECONDS_MAX:
        machine.downloads[LAYER] = machine.now
        machine.idle(seconds - 1, leases)
    assert machine.pull.state == "running"
    machine.idle(1, leases)
    assert machine.pull.state == state


def test_stalled_layer_that_may_be_of_another_pull_ends_none(machine: Machine) -> None:
    leases = [machine.now]
    machine.resolve("1")
    machine.resolve("2")
    machine.download(ByteRange(0, 30))
    machine.downloads[LAYER] = machine.now
    machine.idle(STALLED_ELSEWHERE_SECONDS, leases)
    assert not machine.ended


def test_later_pulls_of_its_repository_do_not_keep_a_dead_pull_running(machine: Machine) -> None:
    leases = [machine.now]
    machine.resolve("killed")
    machine.download()
    for tag in ("1", "2"):
        machine.idle(SILENT_SECONDS_MAX / 3, leases)
        machine.resolve(tag)
        machine.download()
        machine.store(tag)
    machine.idle(SILENT_SECONDS_MAX / 3, leases)
    assert [(one.state, one.seconds) for one in machine.ended] == [("complete", 1.5), ("complete", 1.5), ("failed", 1)]


def test_silent_pull_goes_on_with_its_next_request(machine: Machine) -> None:
    leases = [machine.now]
    machine.resolve()
    for _ in range(2):
        machine.idle(SILENT_SECONDS_MAX - 1, leases)
        machine.download()
    assert (machine.pull.state, machine.pull.bytes.peer) == ("running", 100)


def test_next_pull_resumes_an_abandoned_layer(machine: Machine) -> None:
    machine.resolve()
    machine.download(ByteRange(0, 30))
    machine.idle(10, [])
    machine.resolve()
    machine.download(ByteRange(30, 100))
    machine.store()
    assert [one.bytes for one in machine.ended] == [Bytes(peer=30), Bytes(present=37, peer=70)]


@pytest.mark.parametrize("read_after", [-0.1, 5.0, None], ids=["read in the pull", "read at the start", "never read"])
def test_layers_of_a_snapshotter_bypass_unless_a_client_reads_one(machine: Machine, read_after: float | None) -> None:
    machine.tracker.read(100, machine.now - 60)  # For an earlier container.
    machine.resolve(seconds=1)
    if read_after is not None and read_after < 0:
        machine.tracker.read(100, machine.now + read_after)
    machine.store(layer=StoredLayer(LAYER, 100, machine.now, is_discarded=True, snapshotter="soci"))
    assert machine.pull.bytes == Bytes(present=7, lazy=100)
    machine.tracker.read(99, machine.now)
    if read_after is not None and read_after > 0:
        machine.idle(read_after, [])
        machine.tracker.read(100, machine.now)
    machine.idle(UNREAD_SECONDS, [])
    (pull,) = machine.ended
    assert pull.bytes == (Bytes(present=7, bypassed=100) if read_after is None else Bytes(present=7, lazy=100))
    assert pull.snapshotter == "soci"


def test_pull_before_the_first_peerd() -> None:
    machine = Machine(since=START - 900)
    machine.store(began_at=START - 30)
    assert (machine.pull.is_before_peerd, machine.pull.bytes.bypassed) == (True, 100)


def test_pull_across_a_restart_blames_nobody(machine: Machine) -> None:
    machine.store("unseen", began_at=START - 30)
    machine.now += 20
    machine.download(ByteRange(60, 100))
    machine.store(began_at=START - 30)
    assert (machine.pull.image, machine.pull.bytes) == ("r.test/app:1", Bytes(present=67, peer=40))


def test_open_pulls_are_bounded(machine: Machine) -> None:
    for number in range(OPEN_MAX + 3):
        machine.resolve(f"v{number}")
    assert [one.image for one in machine.ended] == ["r.test/app:v0", "r.test/app:v1", "r.test/app:v2"]


def test_ten_thousand_pulls_take_less_than_five_mib() -> None:
    """Each has a long name and new blobs. All tables are full long before the last 2,500, so only those are traced."""
    tracker = Tracker(lambda _: None)
    try:
        for number in range(10_000):
            if number == 7500:
                tracemalloc.start()
            now = START + number
            repository = f"{'team/' * 40}app-{number}"
            root, configuration, layer = (Digest("sha256", f"{3 * number + part:064x}") for part in range(3))
            tracker.end(
                tracker.begin(
                    ManifestInRegistry("r.test", repository, "1", requester=Requester.NODE), now, resolves=True
                ),
                now,
            )
            for blob in (configuration, layer):
                request = tracker.begin(BlobInRegistry("r.test", repository, blob, requester=Requester.NODE), now)
                tracker.served_bytes.requested(blob, 1 << 20)
                tracker.served_bytes.sent(blob, ByteRange(0, 1 << 20), now)
                tracker.end(request, now + 0.5)
            tracker.served_bytes.prepared(root, 1, now)
            tracker.read(number, now)
            names = (StoredName(f"r.test/{repository}:1", now + 0.6),)
            tracker.listed([StoredImage(root, names, now, (StoredLayer(layer, 1 << 20, now),))], now + 0.7, now + 0.7)
        gc.collect()
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(tracker.records(now)) == RECORDS_MAX
    print("SIZE", size)
    assert size < 5 << 20
