"""containerd asks peerd, the registry, and peerd again. What do these attempts cost, and what does a failure say?"""

import json
import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.pulling import Pull
from tests.access.world import ALICE, BOB, Image
from tests.support.fake_registry import FakeRegistry
from tests.support.origin import Origin
from tests.upstream.conversation import Asked

IMAGE = Image.of("first")
FIRST, LAST = "max-stale=0", "max-stale"


@pytest.fixture
def hub(origin: Origin) -> FakeRegistry:
    hub = FakeRegistry(origin, rights={ALICE: {"red/app", "red/other"}, BOB: {"red/app"}})
    hub.push("red/app", IMAGE)
    hub.push("red/other", Image.of("other"))
    return hub


@pytest.fixture
def node(tmp_path: Path, hub: FakeRegistry, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalNode]:
    """Nothing expires, however slow the machine is."""
    monkeypatch.setattr("app.access.outages.PULL_SECONDS", math.inf)
    with local_node(tmp_path, *hub.options, "--consent-ttl", "1h", "--mirror-timeout", "25s") as node:
        assert Pull(node, "red/app", ALICE).image() == IMAGE
        yield node


def attempt(node: LocalNode, which: str, secret: str | None = ALICE, repository: str = "red/app") -> Image | None:
    return Pull(node, repository, secret, cache_control=which).image()


def newest_pull(node: LocalNode) -> dict[str, object]:
    return json.loads(node.ask("/api/v1/pulls").body)["pulls"][0]


@pytest.mark.parametrize(("repository", "expected"), [("red/app", IMAGE), ("red/other", None)], ids=["cached", "new"])
def test_rate_limit_gets_one_login_for_each_pull(
    node: LocalNode, hub: FakeRegistry, repository: str, expected: Image | None
) -> None:
    hub.locked.add(ALICE)
    for _ in range(2):
        before = len(hub.origin.asked_for("/token"))
        assert [attempt(node, one, repository=repository) for one in (FIRST, LAST)] == [None, expected]
        assert len(hub.origin.asked_for("/token")) == before + 1
    assert ["rate-limiting" in one.seen for one in node.health.by_kind()["registry"]] == [True]


def test_limited_login_of_another_pod_leaves_a_running_pull_its_new_layer(node: LocalNode, hub: FakeRegistry) -> None:
    other = Image.of("other")
    _, layer = other.parts
    running = Pull(node, "red/other", ALICE, cache_control=FIRST)
    assert running.get("manifests/v1") == other.manifest
    hub.locked.add(ALICE)
    assert attempt(node, FIRST) is None
    assert running.get(layer) == other.layer


def test_next_pull_hears_a_denial_directly_after_a_rate_limit(node: LocalNode, hub: FakeRegistry) -> None:
    hub.locked.add(ALICE)
    assert [attempt(node, FIRST), attempt(node, LAST)] == [None, IMAGE]
    hub.locked.clear()
    del hub.rights[ALICE]
    assert [attempt(node, FIRST), attempt(node, LAST)] == [None, None]


def test_rate_limit_stands_no_longer_than_a_verdict(tmp_path: Path, hub: FakeRegistry) -> None:
    with local_node(tmp_path, *hub.options, "--consent-ttl", "0s") as node:
        assert attempt(node, FIRST) == IMAGE
        hub.locked.add(ALICE)
        assert attempt(node, FIRST) is None
        hub.locked.clear()
        del hub.rights[ALICE]
        assert attempt(node, LAST) is None


def test_rate_limit_of_an_earlier_pull_is_not_reported_for_an_outage(node: LocalNode, hub: FakeRegistry) -> None:
    hub.locked.add(BOB)
    assert attempt(node, FIRST, BOB) is None
    hub.is_down = True
    assert [attempt(node, FIRST, BOB), attempt(node, LAST, BOB)] == [None, None]
    assert str(newest_pull(node)["error"]).startswith("the registry is down")


@pytest.mark.parametrize(
    ("timeout_seconds", "retry_seconds", "expected"),
    [
        pytest.param(0, math.inf, IMAGE, id="containerd has timed out"),
        pytest.param(math.inf, math.inf, None, id="it has failed at once, so it may have a route"),
        pytest.param(0, 0, None, id="its timeout is long ago"),
    ],
)
def test_first_attempt_gets_a_stale_tag_only_after_a_recent_timeout(
    node: LocalNode,
    hub: FakeRegistry,
    monkeypatch: pytest.MonkeyPatch,
    timeout_seconds: float,
    retry_seconds: float,
    expected: Image | None,
) -> None:
    monkeypatch.setattr("app.access.outages.CONTAINERD_TIMEOUT_SECONDS", timeout_seconds)
    monkeypatch.setattr("app.access.outages.CONTAINERD_RETRY_SECONDS", retry_seconds)
    hub.is_down = True
    assert [attempt(node, one) for one in (FIRST, LAST, FIRST)] == [None, IMAGE, expected]
    assert attempt(node, FIRST, BOB) is None

    hub.is_down = False
    hub.push("red/app", newer := Image.of("second"))
    assert attempt(node, FIRST) == newer
    hub.is_down = True
    assert attempt(node, FIRST) is None, "a response has ended the timeout"


def test_pull_with_a_stale_tag_is_marked(node: LocalNode, hub: FakeRegistry) -> None:
    assert newest_pull(node)["stale_tag"] is False
    hub.is_down = True
    assert attempt(node, LAST) == IMAGE
    assert newest_pull(node)["stale_tag"] is True


@pytest.mark.parametrize(
    ("secret", "reason"),
    [
        pytest.param(BOB, "peerd has no record that this client may read it", id="a valid secret that is new"),
        pytest.param(None, "upstream has refused an anonymous request for it", id="no secret"),
    ],
)
def test_failure_in_an_outage_names_its_cause(
    tmp_path: Path, hub: FakeRegistry, secret: str | None, reason: str
) -> None:
    with local_node(tmp_path, *hub.options, "--consent-ttl", "0s") as node:
        assert attempt(node, FIRST) == IMAGE
        hub.is_down = True
        reply = Pull(node, "red/app", secret).ask("manifests/v1")
        assert json.loads(reply.body)["errors"][0]["message"].endswith(f"503; {reason}")
        assert newest_pull(node)["error"] == f"the registry is down or unreachable; {reason}"


def test_layer_is_sent_once_if_the_verdict_expires_during_its_request(tmp_path: Path, hub: FakeRegistry) -> None:
    _, layer = IMAGE.parts
    hub.public.add("red/app")

    def delay_layer(asked: Asked) -> None:
        if asked.target.endswith(layer):
            time.sleep(1.1)

    with local_node(tmp_path, *hub.options, "--consent-ttl", "1s", "--mirror-timeout", "25s") as node:
        hub.intercept = delay_layer
        assert attempt(node, FIRST, secret=None) == IMAGE
    assert hub.sent_of(layer) <= len(IMAGE.layer) + 1
