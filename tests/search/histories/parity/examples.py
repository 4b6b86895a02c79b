"""Histories about parity that once broke a rule."""

from dataclasses import replace
from typing import Any

from tests.search.histories.history import ALL, History, Step
from tests.search.histories.parity.catalog import BLUE, FREE, GROUP, OPEN, RED, SERVICES, TEAM_HOST, UNKNOWN_TAG
from tests.search.histories.upstream import DROPS, HANGS, PAGE
from tests.search.histories.versions import FILE, HOST, MODEL, repository_of

PUBLIC, MISTAKE, PRIVATE, GROUPED = (f"{repository}:2" for repository in (OPEN, FREE, RED, GROUP))


def _history(*steps: Step, nodes: str = "abc", with_credential: str = "", **more: Any) -> History:
    """In the end, the last node repeats the pulls in an outage."""
    more = {"has_tokens": True, "tried_in": ("502",)} | more
    return History(1, 401, dict.fromkeys(nodes, "x"), with_credential, steps, is_about_parity=True, **more)


def _step(kind: str, *arguments: object, then: float = 0.0) -> Step:
    return Step(kind, arguments, then)


def _start(node: str, person: str | None, tag: str, then: float = 0.0) -> Step:
    return _step("start_pod", node, person, tag, then=then)


SETTLE, OUTAGE = _step("idle", then=2), _step("outage", "502")

EXAMPLES = {
    "pod-starts-directly-after-a-push": _history(
        _start("a", None, PUBLIC), _step("push", PUBLIC), _start("a", None, PUBLIC)
    ),
    "tag-of-an-open-registry-moves": _history(
        _start("a", None, PUBLIC), _step("push", PUBLIC), _start("a", None, PUBLIC), has_tokens=False
    ),
    "secret-is-revoked-before-a-pull-by-digest": _history(
        _start("a", "alice", PRIVATE),
        _step("revoke", "alice"),
        _step("start_pod_by_digest", "a", "alice", PRIVATE),
        has_tokens=False,
    ),
    "tag-is-pushed-during-another-pull": _history(
        *(
            _step("start_pods_around", "a", None, PUBLIC, hundredths / 100, "push", PUBLIC)
            for hundredths in range(2, 24, 3)
        )
    ),
    "repository-is-made-private": _history(
        _start("a", None, MISTAKE),
        _step("make_private", FREE),
        _step("start_pod_by_digest", "b", None, MISTAKE, then=2),
        _step("read", "b", None, MISTAKE, FREE, "local"),
        _step("read", "b", None, MISTAKE, OPEN, "local"),
    ),
    "once-public-layer-is-requested-in-an-outage": _history(
        _start("a", None, MISTAKE),
        _start("a", None, PUBLIC),
        _step("make_private", FREE, then=32),
        _start("b", None, MISTAKE, 4),
        OUTAGE,
        _step("read", ALL, None, MISTAKE, OPEN, "local"),
        _step("read", ALL, None, MISTAKE, FREE, "local"),
    ),
    "layer-is-read-after-its-verdict-has-expired": _history(
        _start("a", "alice", PRIVATE),
        _step("read", "a", "alice", PRIVATE, RED, "local"),
        _step("revoke", "alice", then=32),
        _step("read", "a", "alice", PRIVATE, RED, "local"),
    ),
    "secret-is-revoked": _history(
        _start("a", "alice", PRIVATE), _step("revoke", "alice"), _start("a", "alice", PRIVATE), has_tokens=False
    ),
    "another-node-has-seen-the-denial": _history(
        _start("a", "alice", PRIVATE, 4), _step("revoke", "alice"), _start("b", "alice", PRIVATE)
    ),
    "access-returns-before-its-denial-has-spread": _history(
        *(_start(node, "ann", f"{RED}:all") for node in "bc"),
        _step("start_pods_around", "b", "ann", f"{RED}:all", 0.0, "revoke", "ann"),
        _step("grant", "ann"),
        _start("c", "ann", f"{RED}:all"),
        nodes="abcd",
    ),
    "node-is-away-during-a-denial": _history(
        _start("a", "alice", PRIVATE),
        _step("stop", "a", then=5),
        _step("revoke", "alice"),
        _start("b", "alice", PRIVATE),
        _step("start", "a", then=6),
        OUTAGE,
        _start("a", "alice", PRIVATE),
    ),
    "account-is-locked": _history(
        _start("a", "alice", PRIVATE, 4), _step("lock", "alice"), _start("b", "alice", PRIVATE)
    ),
    "deleted-account-has-another-repository": _history(
        *(_start("a", "ann", tag, 4) for tag in (PRIVATE, f"{BLUE}:1")),
        _step("expire", "ann"),
        _start("b", "ann", PRIVATE),
    ),
    "deleted-account-has-a-fresh-verdict": _history(
        _start("a", "ann", PRIVATE),
        _start("b", "ann", f"{BLUE}:1", 4),
        _step("expire", "ann"),
        _start("a", "ann", PRIVATE, 4),
        _step("outage", "429"),
        _step("read", "b", "ann", f"{BLUE}:1", BLUE, "local"),
    ),
    **{
        f"one-node-has-seen-{name}": _history(
            _step("start_pods_at_once", None, PUBLIC, then=4),
            *(step for change in changes for step in (_step(change, PUBLIC), _start("a", None, PUBLIC, 4))),
            nodes="abcde",
            asks_few=True,
        )
        for name, changes in (
            ("the-new-release", ["push"]),
            ("the-rollback", ["push", "roll_back"]),
            ("that-the-tag-is-gone", ["untag"]),
        )
    },
    "vendor-closes-a-kept-repository": _history(
        _step("list", ALL, MISTAKE, None, 1, then=9),
        _step("make_private", FREE),
        _start("a", None, MISTAKE),
        _step("push", MISTAKE, then=32),
        _start("b", None, MISTAKE),
    ),
    "vendor-hides-a-kept-repository": replace(
        _history(_step("list", ALL, MISTAKE, None, 1, then=9), _step("make_private", FREE), _start("a", None, MISTAKE)),
        refusal=404,
    ),
    "hub-and-redirects-claim-a-private-layer": _history(_start("a", "alice", PRIVATE, 4), _step("claim", ALL, PRIVATE)),
    "locked-account-sends-its-password": _history(
        _start("a", "alice", PRIVATE, 4),
        _step("lock", "alice"),
        _step("read", "b", "alice", PRIVATE, RED, "local"),
        _start("b", "alice", PRIVATE),
    ),
    "locked-account-tries-another-repository": _history(
        *(_start("a", "ann", tag, 4) for tag in (PRIVATE, f"{BLUE}:1")),
        _step("lock", "ann"),
        *(_start("b", "ann", tag) for tag in (PRIVATE, f"{BLUE}:1")),
    ),
    "locked-account-pulls-just-after-an-outage": _history(
        _start("a", "alice", PRIVATE, 4),
        _step("lock", "alice"),
        OUTAGE,
        _step("start_pod_by_digest", "a", "alice", PRIVATE),
        _step("outage", None),
        _start("a", "alice", PRIVATE),
    ),
    "wrong-password-for-a-public-image": _history(_step("expire", "bob"), _start("a", "bob", PUBLIC)),
    "one-manifest-is-blocked": _history(
        _start("a", None, PUBLIC),
        _step("block", PUBLIC),
        _step("start_pod_by_digest", "b", None, PUBLIC),
        _start("b", None, f"{OPEN}:1"),
    ),
    "two-nodes-have-an-outdated-mirror": _history(
        _step("freeze_mirror", "ab"),
        _step("push", PUBLIC),
        *(_start(node, None, PUBLIC, 1) for node in "abc"),
        nodes="abcd",
    ),
    "anonymous-clients-see-another-image": _history(
        _start("a", None, f"{GROUP}:1"),
        _start("b", "alice", f"{GROUP}:1"),
        _start("b", "alice", GROUPED),
        _step("resolve", ALL, None, f"{GROUP}:1", "local"),
        _step("read", ALL, None, f"{GROUP}:1", GROUP, "local"),
        _start("a", None, f"{GROUP}:1"),
    ),
    "member-has-pulled-the-digest-of-strangers": _history(
        _start("a", "alice", f"{GROUP}:1", 4),
        _start("b", "eve", f"{GROUP}:1", 4),
        _step("drill", "--fetch"),
    ),
    **{
        f"stranger-has-pulled-the-tag-after-a-member{ending}": _history(
            _start("a", "ann", f"{GROUP}:1", 4),
            _start("b", stranger, f"{GROUP}:1", 4),
            nodes="abcd",
            asks_few=True,
        )
        for stranger, ending in ((None, ""), ("eve", "-with-a-secret"))
    },
    "listed-registry-claims-a-private-layer": _history(
        _start("a", "alice", PRIVATE, 4),
        _step("start_forged", "b", TEAM_HOST, PRIVATE, then=4),
        _step("steal", ALL, TEAM_HOST, PRIVATE),
    ),
    "listed-registry-claims-a-layer-before-gossip-has-it": _history(
        _start("b", "alice", PRIVATE), _step("steal", ALL, TEAM_HOST, PRIVATE)
    ),
    "only-the-node-credential-sees-the-image": replace(
        _history(_step("start_pods_at_once", "eve", GROUPED), nodes="abcd", with_credential="abcd"), refusal=404
    ),
    "registry-hides-the-image-from-the-node-credential": replace(
        _history(_start("a", "alice", PRIVATE), with_credential="a", has_tokens=False), refusal=404
    ),
    "repository-is-made-private-during-a-rate-limit": _history(
        _start("a", None, MISTAKE, 4),
        _step("outage", "429"),
        *(_start("a", None, MISTAKE) for _ in range(4)),
        _step("make_private", FREE),
        _step("outage", None),
        _step("start_pod_by_digest", "a", None, MISTAKE),
    ),
    "model-is-made-private-within-a-fresh-verdict": _history(
        _step("download", "b", None, MODEL),
        _step("make_private", repository_of(MODEL)),
        _step("download", "a", None, MODEL, then=4),
        OUTAGE,
        _step("download", "b", None, MODEL),
    ),
    "repository-with-passwords-is-made-public-again": replace(
        _history(
            _step("start_pods_at_once", None, MISTAKE),
            _step("make_private", FREE),
            _start("a", None, MISTAKE),
            _step("make_public", FREE, then=1),
            _start("b", None, MISTAKE),
            _step("renew_password"),
            with_credential="abc",
            has_tokens=False,
        ),
        refusal=404,
    ),
    "secret-expires-just-after-an-outage": _history(
        _start("b", "alice", PUBLIC, 4),
        OUTAGE,
        _start("a", "alice", PUBLIC),
        _step("outage", None),
        _step("expire", "alice"),
        _step("start_pod_by_digest", "a", "alice", PUBLIC),
    ),
    "secret-is-denied-just-after-an-outage": _history(
        _start("b", "alice", PRIVATE, 4),
        OUTAGE,
        _step("read", "a", "alice", PRIVATE, RED, "local"),
        _step("outage", None),
        _step("revoke", "alice"),
        _start("a", "alice", PRIVATE, 1.2),
        _step("read", "a", "alice", PRIVATE, RED, "local"),
    ),
    "repository-is-made-private-while-the-registry-hangs": _history(
        _start("b", None, MISTAKE, 4),
        _step("outage", HANGS),
        _step("start_pod_by_digest", "a", None, MISTAKE, then=45),
        _step("start_pod_by_digest", "a", None, MISTAKE),
        _step("make_private", FREE),
        _step("outage", None),
        _step("start_pod_by_digest", "a", None, MISTAKE),
        has_tokens=False,
    ),
    "token-of-the-node-was-issued-without-access": replace(
        _history(
            _step("make_private", FREE),
            _start("a", None, MISTAKE),
            _step("make_public", FREE, then=5),
            _start("a", None, MISTAKE),
            with_credential="abc",
        ),
        refusal=404,
    ),
    "debug-build-is-imported": _history(_start("a", None, PUBLIC, 4), _step("import_image", "b", PUBLIC)),
    "image-gets-another-tag-in-containerd": _history(
        _start("a", None, PUBLIC), _start("b", None, f"{OPEN}:1", 4), _step("retag", "b", f"{OPEN}:1", PUBLIC)
    ),
    "image-takes-the-tag-of-the-only-copy": _history(
        _start("a", None, PUBLIC, 4), _start("a", None, f"{OPEN}:1", 4), _step("retag", "a", f"{OPEN}:1", PUBLIC)
    ),
    "asked-node-has-the-base-from-an-import": replace(
        _history(
            _start("a", "alice", PUBLIC, 4),
            _step("import_image", "c", PUBLIC, then=4),
            OUTAGE,
            _start("c", "alice", PUBLIC, 4),
            nodes="abcd",
            asks_few=True,
        ),
        seed=1001037,
    ),
    "token-is-revoked-before-gossip-spreads": _history(
        _step("make_private", repository_of(FILE)),
        _step("download", "b", "bob", FILE),
        _step("revoke", "bob"),
        _step("download", "a", "bob", FILE, then=9),
        OUTAGE,
        _step("download", "b", "bob", FILE),
    ),
    "import-is-shared-in-an-air-gap": _history(
        OUTAGE, _step("import_image", "a", UNKNOWN_TAG, then=4), _start("b", None, UNKNOWN_TAG), is_air_gapped=True
    ),
    "registry-hangs-for-the-node-credential-in-an-air-gap": _history(
        _step("outage", HANGS),
        _step("import_image", "b", UNKNOWN_TAG, then=4),
        _start("a", None, UNKNOWN_TAG),
        with_credential="a",
        is_air_gapped=True,
    ),
    "token-is-older-than-the-denial-of-a-pod": _history(
        _step("start_pods_at_once", None, MISTAKE),
        _step("make_private", FREE, then=5),
        _step("read", "a", None, MISTAKE, FREE, "pod", then=1.2),
        _step("read", "a", None, f"{FREE}:1", FREE, "pod", then=0.9),
        _step("read", "a", None, MISTAKE, FREE, "local"),
    ),
    "denial-arrives-while-a-file-is-fresh": _history(
        _step("make_private", repository_of(FILE)),
        _step("download", "a", "bob", FILE),
        _step("revoke", "bob", then=1),
        _step("download", "b", "bob", FILE, then=3),
        OUTAGE,
        _step("download", "a", "bob", FILE),
    ),
    "cache-has-the-leak-of-an-earlier-release": _history(
        _start("a", "alice", PRIVATE),
        _step("upgrade_with_leak", "a", PRIVATE, then=6),
        _step("steal", ALL, HOST, PRIVATE),
    ),
    "one-node-has-no-egress": _history(
        SETTLE,
        _step("drop_egress", "b"),
        _start("b", None, f"{FREE}:1"),
        *(_start("a", None, f"{repository}:{name}") for repository in (OPEN, FREE) for name in ("2", "all")),
    ),
    "many-repositories-share-a-base": _history(_step("start_services", "a", "alice", len(SERVICES)), nodes="ab"),
    "passwords-rotate": _history(
        _start("a", "ann", f"{BLUE}:2"), _step("start_with_many_passwords", "a", "cloud", f"{BLUE}:2"), nodes="ab"
    ),
    "pull-outlasts-its-verdict": _history(_step("start_pod_slowly", "a", "alice", PRIVATE)),
    "file-is-made-private-and-only-a-token-in-a-header-asks": _history(
        _step("download", "b", "alice", FILE),
        _step("make_private", repository_of(FILE), then=2),
        _step("download", "a", "alice", FILE, then=2),
        OUTAGE,
        _step("download", ALL, None, FILE),
    ),
    "registry-recovers-between-two-identities": _history(
        _start("a", None, f"{FREE}:all"),
        _step("outage", "502", then=2),
        _step("start_pods_at_once", None, f"{FREE}:all"),
        _step("outage", None, then=2),
        _step("make_private", FREE, then=0.05),
        _step("resolve", "b", None, f"{FREE}:all", "pod"),
        with_credential="abc",
        has_tokens=False,
    ),
    "locked-account-asks-for-a-blocked-tag": _history(
        _start("a", "eve", f"{GROUP}:1"),
        _step("block", f"{GROUP}:1"),
        _step("lock", "ann"),
        _start("a", "ann", f"{GROUP}:1"),
        with_credential="a",
    ),
    "newest-version-is-not-for-this-secret": replace(
        _history(
            _step("start_pods_at_once", None, f"{FREE}:1", then=0.5),
            _step("start_pods_around", "a", None, f"{FREE}:1", 0.27, "make_private", FREE),
            _start("b", "alice", f"{FREE}:1"),
            _step("push", f"{FREE}:1"),
            _start("b", None, f"{FREE}:1"),
            _start("a", "ann", f"{FREE}:1", 2),
            with_credential="abc",
        ),
        refusal=404,
    ),
    "only-another-repository-has-the-base-from-the-registry": _history(
        _start("b", "alice", PRIVATE, 0.5),
        _step("import_image", "a", PRIVATE, then=4),
        _step("start_pods_around", "b", "alice", PRIVATE, 0.28, "rotate", "alice"),
        _start("a", None, f"{FREE}:all", 6),
        asks_few=True,
        has_tokens=False,
        tried_in=(DROPS,),
    ),
    "repository-is-public-again-just-after-a-denial": _history(
        _start("c", "cloud", f"{BLUE}:all"),
        _step("start_pods_around", "c", None, f"{FREE}:all", 0.16, "make_private", FREE),
        _step("make_public", FREE),
        _start("c", None, f"{FREE}:all"),
        nodes="abcd",
        asks_few=True,
        has_tokens=False,
    ),
    "page-follows-the-denial-of-a-file": _history(
        _step("download", "a", None, FILE),
        _step("make_private", repository_of(FILE), then=6.5),
        _step("download", "a", None, FILE, then=2),
        _step("outage", PAGE),
        _step("look_up", "a", FILE, then=6.5),
        OUTAGE,
        _step("download", "a", None, FILE),
    ),
    **{
        f"listed-image-is-hidden-from-the-node-credential{ending}": replace(
            _history(
                _step("make_private", FREE),
                _step("list", ALL, MISTAKE, None, 1, then=9),
                _start("a", "alice", MISTAKE),
                with_credential="a",
                has_tokens=False,
                is_air_gapped=bool(ending),
            ),
            refusal=404,
        )
        for ending in ("", "-in-an-air-gap")
    },
    "kept-image-is-hidden-from-the-node-credential": replace(
        _history(
            _step("list", ALL, MISTAKE, None, 1, then=9),
            _step("make_private", FREE, then=32),
            _start("a", "alice", MISTAKE),
            with_credential="a",
            has_tokens=False,
        ),
        refusal=404,
    ),
    "node-credential-gets-no-challenge": _history(
        _step("expire", "ann"),
        _step("resolve", "a", "ann", f"{GROUP}:1", "local"),
        with_credential="a",
        has_tokens=False,
    ),
    "access-is-granted-directly-after-a-404": replace(
        _history(
            _step("revoke", "ann", then=2),
            _step("read", "a", "ann", PRIVATE, RED, "local"),
            _step("grant", "ann"),
            _start("a", "ann", PRIVATE),
            has_tokens=False,
        ),
        refusal=404,
    ),
    "node-credential-has-stood-in-for-a-locked-account": _history(
        _step("lock", "ann"),
        _start("a", "ann", f"{GROUP}:1", 5),
        _step("start_pod_by_digest", "a", "ann", f"{GROUP}:1"),
        _step("renew_password", then=5),
        _step("start_pods_at_once", None, f"{GROUP}:1", then=0.5),
        with_credential="abc",
    ),
    "anonymous-attempt-after-the-node-credential-is-denied": _history(
        _step("start_pods_at_once", None, MISTAKE),
        _step("make_private", FREE),
        _step("read", "a", "ann", GROUPED, FREE, "local"),
        with_credential="abc",
    ),
    "pod-with-a-secret-pulls-an-import-while-the-registry-hangs": _history(
        _step("import_image", "a", UNKNOWN_TAG, then=4),
        _start("b", None, PUBLIC, 4),
        _step("outage", HANGS),
        _start("c", "bob", UNKNOWN_TAG),
        is_air_gapped=True,
    ),
    "starved-node-leaves-layers-to-the-registry": _history(
        _step("starve", "a"), _start("a", "alice", PRIVATE, 4), _start("b", "alice", PRIVATE, 4)
    ),
    "file-and-model-change": _history(
        *(_step("download", ALL, None, tag) for tag in (FILE, MODEL)),
        _step("push", FILE),
        _step("push", MODEL, then=6.5),
        *(_step("download", ALL, None, tag) for tag in (FILE, MODEL)),
    ),
}
