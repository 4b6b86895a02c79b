"""Histories about starts that once broke a rule."""

from typing import Any

from tests.search.histories.history import ALL, History, Step
from tests.search.histories.starts.catalog import BLUE, CLOUD, FORGERIES, FREE, KUBELET, OPEN, RED, forged_tag
from tests.search.histories.upstream import DROPS, FIREWALL, HANGS, NO_TOKENS


def _history(*steps: Step, nodes: str = "abc", with_credential: str = "", refusal: int = 401, **more: Any) -> History:
    """In the end, the last node pulls the images again, in an outage."""
    return History(1, refusal, dict.fromkeys(nodes, "x"), with_credential, steps, is_about_starts=True, **more)


def _start(node: str, person: str | None, tag: str, kind: str = "start_pod") -> Step:
    return Step(kind, (node, person, tag), 4)


def _forgeries(repository: str, person: str | None, *later: Step, kind: str = "start_pod", **more: Any) -> History:
    honest = _start("a", None, f"{OPEN}:1"), _start("a", "alice", f"{RED}:2"), _start("a", "alice", f"{RED}:3")
    forged = (_start("a", person, forged_tag(repository, what, RED), kind) for what in FORGERIES)
    return _history(*honest, *forged, *later, nodes="ab", **more)


OUTAGE = Step("outage", ("502",), 2)

EXAMPLES = {
    "private-images-are-forged": _forgeries(BLUE, "bob"),
    "public-images-are-forged": _forgeries(FREE, None, discards_layers=True),
    "forged-images-are-pulled-past-the-node": _forgeries(FREE, None, kind="start_pod_past"),
    "forged-image-is-kept": _forgeries(
        BLUE, "bob", Step("list", (ALL, forged_tag(BLUE, "layers", RED), None, 1), 9), with_credential="ab"
    ),
    "two-repositories-share-a-discarded-base": _history(
        _start("a", "bob", f"{BLUE}:2"), _start("a", "alice", f"{RED}:2"), nodes="ab", discards_layers=True
    ),
    "one-of-many-nodes-has-seen-the-secret": _history(
        *(_start(node, "alice" if node == "a" else "ann", f"{RED}:1") for node in "abcd"),
        *(_start(node, "bob" if node == "b" else "ann", f"{BLUE}:1") for node in "abcd"),
        nodes="abcde",
        asks_few=True,
    ),
    "node-of-a-secret-is-replaced-in-the-outage": _history(
        _start("a", "alice", f"{RED}:1"), OUTAGE, _start("b", "alice", f"{RED}:1"), Step("replace", ("a",), 6)
    ),
    "plugin-ends-after-the-pull": _history(
        _start("a", KUBELET, f"{CLOUD}:1"), nodes="ab", with_credential="ab", has_provider=True, plugin_seconds=5
    ),
    "kubelet-logs-in-before-the-node": _history(
        _start("a", KUBELET, f"{CLOUD}:1"), nodes="ab", with_credential="ab", has_tokens=True
    ),
    "kept-image-has-a-skipped-base": _history(
        _start("a", None, f"{OPEN}:1"),
        _start("a", "bob", f"{BLUE}:1"),
        Step("list", (ALL, f"{BLUE}:1", None, 1), 9),
        OUTAGE,
        _start("b", "bob", f"{BLUE}:3"),
        nodes="ab",
        with_credential="ab",
        discards_layers=True,
    ),
    "unknown-image-fails-while-the-registry-hangs": _history(
        _start("a", "ann", f"{RED}:1"),
        Step("outage", (HANGS,), 2),
        _start("a", "ann", f"{RED}:all"),
        nodes="ab",
        with_credential="ab",
        has_tokens=True,
    ),
    "base-from-a-pull-past-the-node-is-kept-for-another-repository": _history(
        _start("a", "ann", f"{RED}:3", "start_pod_past"),
        _start("a", "alice", f"{RED}:2"),
        Step("list", (ALL, f"{BLUE}:2", None, None), 9),
        with_credential="a",
    ),
    "pods-queue-at-a-silent-registry": _history(
        _start("a", None, f"{OPEN}:1"),
        _start("a", "alice", f"{RED}:all"),
        Step("outage", (DROPS,), 2),
        _start("b", None, f"{OPEN}:1"),
        _start("b", "alice", f"{RED}:all"),
        Step("idle", (), 250),
        _start("b", None, f"{OPEN}:1"),
        has_tokens=True,
    ),
    "pods-start-during-a-rate-limit": _history(
        _start("a", None, f"{OPEN}:1"), _start("a", "alice", f"{RED}:all"), has_tokens=True, tried_in=("429",)
    ),
    "layer-is-missing-while-logins-are-limited": _history(
        _start("b", "alice", f"{RED}:2", "start_pod_past"),
        _start("a", "alice", f"{RED}:1"),
        _start("b", "alice", f"{RED}:1"),
        Step("outage", ("429",), 2),
        _start("a", "alice", f"{RED}:2"),
        nodes="ab",
        with_credential="ab",
        has_tokens=True,
        discards_layers=True,
    ),
    "private-image-is-kept-without-a-node-credential": _history(
        _start("a", "alice", f"{RED}:all"),
        Step("list", (ALL, f"{RED}:all", None, 2)),
        Step("expect_kept", (f"{RED}:all",)),
        Step("replace", ("a",), 9),
    ),
    "node-credential-is-for-other-repositories": _history(
        _start("a", "alice", f"{RED}:all"),
        Step("list", (ALL, f"{RED}:all", None, 2)),
        Step("expect_kept", (f"{RED}:all",)),
        Step("replace", ("a",), 9),
        with_credential="abc",
    ),
    "firewall-blocks-the-nodes": _history(_start("a", None, f"{OPEN}:1"), nodes="ab", tried_in=(FIREWALL,)),
    "only-the-token-server-is-down": _history(
        _start("a", "alice", f"{RED}:all"), nodes="ab", has_tokens=True, tried_in=(NO_TOKENS,)
    ),
    "token-of-the-node-gets-a-404-until-it-expires": _history(
        _start("a", "alice", f"{RED}:1"),
        Step("outage", (NO_TOKENS,), 2),
        _start("a", "alice", f"{RED}:1"),
        Step("idle", (), 60),
        _start("a", "alice", f"{RED}:1"),
        nodes="ab",
        with_credential="ab",
        refusal=404,
        has_tokens=True,
    ),
}
