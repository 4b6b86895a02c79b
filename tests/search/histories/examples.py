"""Histories that once broke a rule. They are written out, because the history of a seed changes with the generator."""

from typing import Any

from tests.search.histories.history import ALL, KEEPER, WORKERS, History, Step
from tests.search.histories.machine import EACH_POOL
from tests.search.histories.parity.examples import EXAMPLES as ABOUT_PARITY
from tests.search.histories.starts.examples import EXAMPLES as ABOUT_STARTS
from tests.search.histories.upstream import AFTER, DROPS, HANGS, LOGINS_FAIL, OUTAGES, PAGE
from tests.search.histories.versions import FILE, IMAGES, INDEXES, MODEL, repository_of

OPEN, CLOSED, OTHER = IMAGES
OPEN_INDEX, CLOSED_INDEX = INDEXES


def _step(kind: str, *arguments: object, then: float = 0.0) -> Step:
    return Step(kind, arguments, then)


def _history(*steps: Step, pools: str = "xxy", with_credential: str = "abc", seed: int = 1, **more: Any) -> History:
    """It is shrunk, so only its last step needs a try, unless it has a TRY."""
    labels = dict(zip("abcd", pools, strict=False))
    return History(seed, 401, labels, with_credential, steps, tries_each_step=False, **more)


def _listed(tag: str, pool: str | None = None, copies: int | None = 1) -> Step:
    return _step("list", ALL, tag, pool, copies, then=9)


TRY = _step("try_ready")
OUTAGE, NO_OUTAGE = _step("outage", "502", then=8), _step("outage", None, then=8)
PRESS, FREE = _step("fill", ALL, "below the reserve", then=6), _step("free", ALL)
RENEW = _step("renew_password", then=5)


def _moves_and_fails(tag: str) -> History:
    return _history(_listed(tag), _step("push_and_fail", tag), TRY)


def _ordinary(*steps: Step, **more: Any) -> History:
    """The node a is the keeper."""
    return _history(*steps, pools="xyyy", with_credential="abcd", asks_few=True, **more)


def _public_again(tag: str, client: str) -> History:
    """Only the node b has seen the refusal, and before the entry was added."""
    return _history(
        _step("make_private", repository_of(tag)),
        _step(client, "b", None, tag, then=1),
        _step("make_public", repository_of(tag)),
        _step("list", ALL, tag, "x", 1, then=20),
        OUTAGE,
        pools="xy",
    )


GATE = _step("make_private", repository_of(MODEL))

EXAMPLES = {
    "public-content-in-each-outage": _history(
        *(_step("list", ALL, tag, "x", None) for tag in (OPEN, OPEN_INDEX, FILE)),
        _listed(MODEL, "x", None),
        pools="xy",
        tried_in=OUTAGES,
    ),
    "private-content-in-each-outage": _history(
        GATE,
        *(_step("list", ALL, tag, "x", None) for tag in (CLOSED, CLOSED_INDEX)),
        _listed(MODEL, "x", None),
        _step("read_in_pod", "b", "alice", CLOSED, then=2),
        _step("pull", "b", "alice", MODEL, then=6),
        _step("replace", "b", then=6),
        pools="xy",
        with_credential="a",
        tried_in=OUTAGES,
    ),
    "entry-is-edited-after-the-tables-were-lost": _history(
        _listed(OPEN, "x"),
        _step("delete", OPEN, then=5),
        _step("damage", ALL, "consent", OPEN, then=6),
        _step("pin", OPEN, then=8),
        pools="xy",
    ),
    "outage-begins-just-after-a-download": _history(
        _listed(OPEN, "x"), _step("push_and_fail", OPEN, AFTER), pools="xy"
    ),
    "outage-begins-just-after-a-new-keepers-first-download": _history(
        _step("list", ALL, OPEN, "y", 2, then=6),
        _step("replace", "c", then=2),
        _step("push_and_fail", OPEN, AFTER, then=5),
        pools="xyyx",
        with_credential="abcd",
        seed=7282273,
    ),
    "image-is-pushed-between-two-identities": _history(
        _step("pull", "b", "alice", OPEN_INDEX, then=0.5),
        _step("list", ALL, OPEN_INDEX, EACH_POOL, None, then=6),
        _step("fill", ALL, "full", then=3),
        _step("free", ALL, then=0.05),
        _step("delete", OPEN_INDEX, then=2),
        _step("push_and_fail", OPEN_INDEX, AFTER, then=0.05),
        pools="yxy",
        seed=683701898,
        has_provider=True,
    ),
    "deleted-image-is-pinned": _history(
        _listed(OPEN_INDEX, None, 2),
        _step("delete", OPEN_INDEX, then=9),
        OUTAGE,
        _step("pin", OPEN_INDEX),
        with_credential="",
    ),
    "registry-hangs-just-after-a-404": _history(
        _listed(OPEN, "x"), _step("delete", OPEN), _step("look_up", "b", OPEN), pools="xy", tried_in=(HANGS,)
    ),
    "registry-hangs-in-the-pause-after-a-429": _history(
        _listed(OPEN, "x"),
        _step("ask_for_pauses"),
        _step("outage", "429"),
        _step("look_up", ALL, OPEN),
        pools="xy",
        tried_in=(HANGS,),
    ),
    "file-returns-just-after-a-404": _history(
        _listed(FILE, "x"),
        _step("delete", FILE),
        _step("pull", "b", None, FILE, then=0.05),
        _step("push", FILE),
        pools="xy",
    ),
    "entry-loses-its-digest-just-before-an-outage": _history(
        _listed(OPEN, "x"), _step("pin", OPEN, then=6), _step("pin", OPEN), pools="xy"
    ),
    "entry-loses-its-digest-just-before-a-page": _history(
        _listed(OPEN, "x"),
        _step("pin", OPEN, then=9.05),
        _step("pin", OPEN, then=2),
        TRY,
        pools="xyyx",
        with_credential="abcd",
        tried_in=(PAGE,),
    ),
    "scanner-sees-that-a-pinned-tag-has-moved": _history(
        _listed(OPEN, "x"),
        _step("pin", OPEN, then=9),
        _step("push", OPEN, then=2),
        _step("look_up", ALL, OPEN, then=1),
        pools="xy",
        tried_in=(HANGS,),
    ),
    "file-is-public-again": _public_again(FILE, "read_in_pod"),
    "model-is-public-again": _public_again(MODEL, "pull"),
    "only-the-tag-is-refused": _history(
        _step("pull", "b", "alice", CLOSED, then=2),
        _step("revoke", "alice", then=3),
        _step("pull", "b", "alice", CLOSED, then=2),
        pools="xy",
        with_credential="",
    ),
    "file-server-sends-a-page": _history(_listed(FILE, "x"), _step("outage", PAGE, then=8), PRESS, pools="xy"),
    "file-is-missing-just-before-an-outage": _history(
        _listed(FILE, "x"),
        _step("delete", FILE),
        _step("pull", "b", None, FILE, then=0.2),
        _step("push_and_fail", FILE, then=5),
        pools="xy",
    ),
    "pod-asks-for-what-the-node-may-read": _history(
        _step("pull", "a", None, CLOSED, then=2),
        _step("read_in_pod", "a", None, CLOSED, then=2),
        _step("read_in_pod", "b", "eve", CLOSED, then=2),
    ),
    "workers-know-only-the-old-password": _ordinary(
        _step("pull", WORKERS, "alice", CLOSED, then=2), _listed(CLOSED, "x"), RENEW, _step("replace", "d", then=6)
    ),
    "provider-has-given-no-password": _history(
        _listed(CLOSED, "x"), _step("pull", "b", None, CLOSED, then=2), pools="xyy", has_provider=True
    ),
    "only-a-token-has-opened-it": _history(
        _step("pull", "c", "bob", CLOSED, then=2),
        _step("delete", CLOSED, then=2),
        _listed(CLOSED),
        with_credential="ab",
        has_tokens=True,
    ),
    "pull-secret-has-opened-it-at-a-token-server": _history(
        _step("pull", "c", "alice", CLOSED, then=2),
        _step("delete", CLOSED, then=2),
        _listed(CLOSED),
        with_credential="ab",
        has_tokens=True,
    ),
    "node-of-a-token-is-replaced": _ordinary(
        GATE, _listed(MODEL, "x"), _step("pull", "b", "alice", MODEL, then=6), _step("replace", "b", then=6)
    ),
    "gated-model-gets-a-new-commit": _history(
        GATE, _listed(MODEL, "x"), _step("pull", "a", "alice", MODEL, then=6), _step("edit_config", then=6), pools="xy"
    ),
    "node-of-a-refusal-is-replaced": _ordinary(
        GATE,
        _listed(MODEL, "x"),
        _step("pull", "a", "alice", MODEL, then=2),
        _step("revoke", "alice", then=2),
        _step("pull", "b", "alice", MODEL, then=6),
        _step("replace", "b", then=6),
    ),
    "keeper-of-another-platform-has-relayed-a-part": _history(
        _step("push", CLOSED_INDEX),
        _listed(CLOSED_INDEX, EACH_POOL),
        pools="yxx",
        has_two_platforms=True,
        asks_few=True,
    ),
    "filters-match-a-kept-index": _ordinary(
        _listed(CLOSED_INDEX, "x"), _step("replace", WORKERS, then=6), seed=1, has_false_matches=True
    ),
    "filters-match-a-kept-model": _ordinary(_listed(MODEL, "x"), has_false_matches=True),
    "node-repeats-a-401-after-logins-work-again": _history(
        _step("list", ALL, OTHER, None, None, then=6),
        _step("outage", LOGINS_FAIL, then=14),
        _step("edit", OTHER, CLOSED_INDEX, then=4),
        _step("outage", None, then=0.5),
        pools="yyy",
        with_credential="ab",
        seed=256,
        asks_few=True,
    ),
    "silent-home-delays-an-anonymous-request": _history(
        _step("list", ALL, OPEN, EACH_POOL, 1, then=4),
        _step("cut_off", KEEPER, then=4.05),
        pools="yxy",
        with_credential="ab",
        seed=164576904,
    ),
    "new-keeper-of-a-file-has-cached-an-older-version": _history(
        _step("list", ALL, FILE, "y", None, then=6),
        _step("read_in_pod", "c", None, FILE, then=2.5),
        _step("delete", FILE, then=2),
        _step("push", FILE, then=4),
        _step("delete", FILE, then=16),
        _step("list", ALL, FILE, None, 1),
        _step("outage", "refuses connections", then=15),
        pools="xyx",
        seed=392034648,
    ),
    "records-are-lost-after-a-cleanup": _history(
        _step("pull", "d", None, OPEN, then=0.5),
        _step("list", ALL, OPEN, None, None, then=6),
        _step("lose", OPEN, "blobs", then=2),
        _step("damage", ALL, "consent", CLOSED),
        pools="xyyy",
        with_credential="",
        seed=392035377,
        asks_few=True,
    ),
    "refused-keeper-gives-way-after-logins-work-again": _history(
        _step("list", ALL, CLOSED, None, 1, then=10.5),
        _step("outage", LOGINS_FAIL, then=20.5),
        _step("outage", None, then=5.5),
        _step("fill", ALL, "below the reserve", then=3),
        _step("free", ALL, then=2),
        pools="yxy",
        has_two_platforms=True,
        seed=495045348,
    ),
    "keeper-forgets-the-name-of-a-listing": _history(
        _step("read", "c", "alice", FILE, then=1),
        _step("list", ALL, FILE, None, 1, then=6.5),
        _step("delete", FILE, then=0.05),
        _step("list", ALL, MODEL, None, None, then=6.5),
        _step("make_private", repository_of(MODEL), then=5),
        _step("pull", "c", None, MODEL, then=0.5),
        pools="yxy",
        has_small_tables=True,
        seed=748699,
    ),
    "page-interrupts-the-first-copy-of-a-model": _history(
        _step("delete", MODEL),
        _step("list", ALL, MODEL, None, 2, then=5),
        _step("push_and_fail", MODEL),
        _step("outage", PAGE, then=8),
        NO_OUTAGE,
        pools="xxxx",
        with_credential="ab",
    ),
    "registry-sends-a-page": _history(
        _listed(CLOSED, "x"), _step("outage", PAGE, then=8), pools="xy", tried_in=(PAGE,)
    ),
    "keeper-without-a-credential-gets-a-page": _history(
        _step("pull", "b", "alice", CLOSED, then=6),
        _listed(CLOSED, "x"),
        _step("replace", "b", then=6),
        pools="xy",
        with_credential="",
        tried_in=(PAGE,),
    ),
    "keeper-without-a-credential-has-a-closed-copy": _history(
        _step("list", ALL, CLOSED_INDEX, "each", 1, then=6),
        _step("damage", "c", "bytes", CLOSED_INDEX, then=0.5),
        _step("delete", CLOSED_INDEX, then=2),
        pools="yxy",
        with_credential="ab",
        has_provider=True,
    ),
    "only-another-node-has-a-credential": _history(
        _step("read", "d", "alice", CLOSED, then=0.5),
        _listed(CLOSED),
        _step("push", CLOSED, then=0.5),
        pools="yxxy",
        with_credential="a",
        seed=201524806,
    ),
    "password-is-rejected-in-another-repository": _history(
        _listed(CLOSED_INDEX, "x"),
        _step("read_in_pod", "a", "alice", CLOSED_INDEX, then=0.5),
        _step("outage", LOGINS_FAIL, then=5),
        _step("read", "a", "alice", OPEN, then=0.5),
        pools="yxx",
        with_credential="ab",
        has_provider=True,
        seed=154826429,
    ),
    "image-is-listed-during-a-page": _history(
        _step("pull", "c", "bob", CLOSED_INDEX, then=2),
        _step("outage", PAGE, then=2),
        _listed(CLOSED_INDEX),
        pools="yxy",
    ),
    "hub-sends-a-page": _history(_listed(MODEL, "x"), pools="xy", tried_in=(PAGE,)),
    "edit-beside-an-empty-pool": _history(
        _listed(CLOSED, None, None), _listed(CLOSED_INDEX, "z", None), _step("edit", CLOSED, OTHER, then=6), pools="xy"
    ),
    "replacement-gives-way-at-once": _history(
        _listed(CLOSED, "x"), _step("delete", CLOSED, then=5), _step("edit", CLOSED, OTHER, then=5), PRESS, pools="xy"
    ),
    "only-keeper-lacks-a-chunk": _history(
        _listed(CLOSED, "x", None),
        _step("delete", CLOSED, then=2),
        _step("damage", KEEPER, "length", CLOSED, then=0.5),
        _step("typo", ALL, then=2),
    ),
    "last-copy-is-purged": _history(
        _listed(CLOSED, "x", None), _step("delete", CLOSED, then=2), _step("purge", KEEPER, CLOSED, then=5), pools="xy"
    ),
    "private-copy-in-an-outage": _history(
        _step("read", "c", "alice", CLOSED, then=0.5),
        _step("list", ALL, CLOSED, "x", 1, then=6),
        _step("outage", "502", then=2),
        _step("read", "c", "alice", OTHER, then=0.5),
        _step("outage", None, then=2),
        pools="yxx",
        with_credential="ab",
    ),
    "list-is-new-to-another-node": _history(
        _step("list", ALL, OPEN, None, 1, then=6),
        _step("list", "a", OPEN, None, None, then=6),
        _step("list", "d", OTHER, None, None, then=6),
        _step("cut_off", "c", then=0.05),
        _step("wait", ALL, OTHER, then=2),
        pools="yyxx",
        with_credential="a",
    ),
    "image-is-listed-after-its-deletion": _history(
        _step("pull", "c", None, OPEN, then=2), _step("delete", OPEN, then=2), _listed(OPEN)
    ),
    "password-is-renewed": _history(_listed(CLOSED), RENEW, TRY, _step("delete", CLOSED, then=5), RENEW, TRY, RENEW),
    "password-is-renewed-twice-after-a-deletion": _history(
        _listed(CLOSED, "x"), _step("delete", CLOSED, then=4), RENEW, RENEW, pools="xyy"
    ),
    "logins-fail-after-a-deletion": _history(
        _listed(CLOSED), _step("delete", CLOSED, then=5), _step("outage", LOGINS_FAIL, then=18), NO_OUTAGE
    ),
    "entry-gets-its-digest-while-logins-fail": _history(
        _listed(CLOSED),
        _step("outage", LOGINS_FAIL, then=9),
        _step("delete", CLOSED),
        _step("pin", CLOSED, then=4),
        NO_OUTAGE,
    ),
    "keeper-is-refused-between-two-checks": _history(
        _listed(CLOSED, "x", None),
        _step("outage", LOGINS_FAIL),
        _step("pull", "a", None, OTHER, then=0.3),
        pools="xyy",
    ),
    "image-is-closed-just-before-an-outage": _history(
        _listed(OPEN, "x"),
        _step("make_private", repository_of(OPEN), then=1),
        _step("look_up", "b", OPEN),
        pools="xy",
        with_credential="a",
    ),
    "keeper-has-missed-a-deletion": _history(
        _listed(CLOSED, "x"),
        _step("read", "c", None, CLOSED, then=2),
        _step("kill", "a"),
        _step("delete", CLOSED),
        _step("read", "c", None, CLOSED, then=2),
        _step("outage", "502"),
        _step("start", "a", then=7),
        pools="xyy",
    ),
    "tag-moves-before-an-outage": _moves_and_fails(OPEN_INDEX),
    "file-changes-before-an-outage": _moves_and_fails(FILE),
    "new-file-is-known-only-to-a-token": _history(
        _listed(FILE, "x"), _step("push", FILE), _step("pull", "c", "alice", FILE, then=0.5), pools="xyy"
    ),
    "new-image-is-pulled-past-the-node": _history(
        _listed(CLOSED, "x"), _step("push", CLOSED), _step("pull_past", "c", "alice", CLOSED), pools="xyy"
    ),
    "new-image-in-containerd-loses-a-part": _history(
        _step("list", ALL, CLOSED_INDEX, "x", 1, then=7),
        _step("push", CLOSED_INDEX),
        _step("pull_past", "a", "alice", CLOSED_INDEX, then=0.5),
        _step("lose", CLOSED_INDEX, "manifests"),
        _step("read", "a", "alice", CLOSED_INDEX, then=2),
        seed=34,
    ),
    "image-is-listed-after-a-cleanup": _history(
        _step("pull", "c", "alice", OPEN_INDEX, then=0.5),
        _step("read_in_pod", "b", "alice", OPEN_INDEX, then=0.5),
        _step("lose", OPEN_INDEX, "manifests", then=5),
        _step("list", ALL, OPEN_INDEX, None, 2, then=9),
        OUTAGE,
        pools="xxx",
        has_tokens=True,
    ),
    "two-images-lose-a-part": _history(
        _listed(CLOSED),
        _listed(OTHER),
        _step("read", "c", "alice", CLOSED, then=1),
        _step("read", "c", "alice", OTHER, then=1),
        _step("lose", CLOSED, "blobs", then=1),
        _step("read", "c", "alice", CLOSED, then=2),
        _step("lose", OTHER, "blobs"),
        _step("read", "c", "alice", OTHER, then=2),
    ),
    "new-keeper-gets-a-lost-part-from-a-peer": _history(
        _step("delete", OPEN, then=2),
        _step("list", ALL, OTHER, EACH_POOL, 2, then=6),
        _step("kill", KEEPER, then=5),
        _step("lose", OTHER, "blobs", then=4),
        _step("cut_off", KEEPER, then=0.05),
        pools="yyy",
        seed=194132507,
        has_two_platforms=True,
    ),
    "peer-is-cut-off-between-a-lost-part-and-its-grants": _history(
        _step("delete", OPEN, then=2),
        _step("list", ALL, OTHER, EACH_POOL, 2, then=6),
        _step("kill", KEEPER, then=5),
        _step("lose", OTHER, "blobs", then=3.328),
        _step("cut_off", "c", then=4),
        pools="yyy",
        seed=194132507,
        has_two_platforms=True,
    ),
    "full-disk-ends-a-run-from-a-peer": _history(
        _step("read", "c", "alice", MODEL, then=0.5),
        _step("list", ALL, MODEL, "x", 2, then=6),
        _step("fill", KEEPER, "full", then=3),
        pools="xyx",
        with_credential="a",
        seed=510197244,
    ),
    "model-gives-way-on-a-full-disk": _history(
        _listed(MODEL, "y"), _step("fill", "c", "full", then=2), _step("delete", MODEL, then=5)
    ),
    "branch-moves-before-an-outage": _moves_and_fails(MODEL),
    "only-one-version-fits": _history(_listed(FILE), _step("push_and_fail", FILE), TRY, has_small_caches=True),
    "cleanup-leaves-the-index": _history(
        _listed(CLOSED_INDEX),
        _step("read", "a", "alice", CLOSED_INDEX, then=2),
        _step("lose", CLOSED_INDEX, "manifests", then=2),
        _step("read", "a", "alice", CLOSED_INDEX, then=2),
        PRESS,
    ),
    "copy-moves-to-another-platform": _history(
        _listed(OPEN_INDEX, "x"),
        _listed(OPEN_INDEX, EACH_POOL),
        TRY,
        _step("delete", OPEN_INDEX, then=5),
        _listed(OPEN_INDEX, "y"),
        has_two_platforms=True,
    ),
    "only-one-platform-has-the-new-version": _history(
        _listed(OPEN_INDEX, EACH_POOL),
        _step("kill", "c"),
        _step("push", OPEN_INDEX, then=6),
        _step("outage", "502"),
        _step("cut_off", "c"),
        _step("start", "c", then=12),
        _step("reconnect", "c", then=0.4),
        TRY,
        _step("delete", OPEN_INDEX),
        NO_OUTAGE,
        has_two_platforms=True,
    ),
    "other-names-fill-the-tables": _history(
        _listed(MODEL),
        _step("read_others", ALL),
        _step("outage", "502"),
        _step("read_others", ALL, then=4),
        has_small_tables=True,
    ),
    "pod-starts-on-a-full-disk": _history(_step("fill", "c", "full"), _listed(MODEL, "x", None), TRY),
    "entry-gets-its-digest": _history(
        _listed(OPEN), _step("delete", OPEN, then=5), PRESS, _step("pin", OPEN, then=8), _step("pin", OPEN, then=8)
    ),
    "keeper-of-an-edited-entry-is-replaced": _history(
        _step("pull", "c", None, OPEN, then=2),
        _listed(OPEN, "y"),
        _step("delete", OPEN, then=4),
        _step("remove_images", ALL),
        _step("list", ALL, OPEN, "x", None),
        _step("pin", OPEN, then=3.9),
        _step("replace", "a", then=1),
        pools="xzy",
    ),
    "private-entry-gets-its-digest": _history(
        _listed(CLOSED_INDEX, "x", None), _step("delete", CLOSED_INDEX, then=8), _step("pin", CLOSED_INDEX, then=4), TRY
    ),
    "list-is-empty-for-a-moment": _history(
        _listed(OPEN), _step("delete", OPEN, then=5), _step("empty_list", ALL, then=5)
    ),
    "nodes-restart-with-a-typo-in-the-list": _history(
        _listed(OPEN),
        _step("delete", OPEN, then=5),
        _step("typo", ALL, then=5),
        _step("stop", ALL),
        _step("start", ALL, then=9),
    ),
    "token-is-refused-at-another-endpoint": _history(
        _step("make_private", repository_of(MODEL)),
        _step("pull", "c", "alice", MODEL, then=2),
        _step("revoke", "alice", then=2),
        _step("read", "c", "alice", MODEL, then=3),
    ),
    "guesses-follow-a-refusal-after-a-restart": _history(
        _step("read", "c", "alice", CLOSED_INDEX, then=2),
        _step("kill", "c"),
        _step("start", "c", then=2),
        _step("revoke", "alice", then=3),
        _step("read", "c", "alice", CLOSED_INDEX, then=0.5),
        _step("guess_tokens", "c", CLOSED_INDEX),
        with_credential="a",
        has_small_tables=True,
    ),
    "kept-model-becomes-private": _history(_listed(MODEL), GATE),
    "page-while-the-first-keeper-is-dead": _history(
        GATE,
        _listed(MODEL, "x", None),
        _step("pull", "c", "alice", MODEL, then=6),
        _step("kill", "b", then=2),
        asks_few=True,
        tried_in=(PAGE,),
    ),
    "model-is-closed-before-an-outage": _history(
        _listed(MODEL, None, None),
        _step("make_private", repository_of(MODEL), then=2),
        _step("pull", "c", None, MODEL, then=2),
        _step("outage", "502", then=18),
        with_credential="",
    ),
    "tokens-for-a-file-are-revoked": _history(
        _step("make_private", repository_of(FILE)),
        *(_step("pull", "c", user, FILE, then=1) for user in ("alice", "bob")),
        OUTAGE,
        *(_step("pull", "a", user, FILE, then=1) for user in ("alice", "bob", "eve", None)),
        NO_OUTAGE,
        *(_step("revoke", user, then=3) for user in ("alice", "bob")),
        *(_step("read_in_pod", "c", user, FILE, then=3) for user in ("alice", "bob")),
        OUTAGE,
        *(_step("pull", "c", user, FILE, then=1) for user in ("alice", "bob")),
    ),
    "file-is-closed-on-a-full-disk": _history(
        _step("pull", "c", None, FILE, then=2),
        _step("pull", "a", None, FILE, then=2),
        _step("make_private", repository_of(FILE)),
        _step("fill", "c", "full"),
        _step("pull", "c", None, FILE, then=1),
        _step("kill", "c"),
    ),
    "facts-are-lost-in-an-outage": _history(
        _step("pull", "c", "alice", CLOSED, then=2),
        _step("outage", "502"),
        _step("damage", ALL, "consent", CLOSED, then=2),
        _step("read", "c", None, CLOSED, then=8),
        with_credential="",
    ),
    "one-of-two-images-is-refused": _history(
        *(_step("read", "b", "alice", tag, then=2) for tag in (CLOSED, OTHER)),
        _step("revoke", "alice", then=3),
        _step("read", "b", "alice", CLOSED, then=2),
        pools="xy",
        with_credential="",
    ),
    "deleted-image-moves-in-an-outage": _history(
        _listed(OPEN, "x"),
        _step("delete", OPEN, then=9),
        OUTAGE,
        _listed(OPEN, "y"),
        pools="xy",
        with_credential="",
    ),
    "new-node-meets-a-maintenance-page": _history(
        _listed(CLOSED, "x"),
        _step("pull", "b", "alice", CLOSED, then=6),
        _step("replace", "b", then=6),
        pools="xy",
        with_credential="a",
        has_tokens=True,
        tried_in=(PAGE,),
    ),
    "first-keeper-has-just-given-way": _history(
        _step("read", "b", "alice", OPEN, then=0.5),
        _step("list", ALL, OPEN, None, 2, then=6),
        _step("lose", OPEN, "blobs", then=5),
        _step("fill", KEEPER, "below the reserve", then=3),
        pools="yxx",
        with_credential="ab",
        seed=647305117,
        has_tokens=True,
        has_small_tables=True,
        asks_few=True,
        tried_in=(DROPS,),
    ),
    "only-secret-is-denied-on-another-node": _history(
        _step("pull", "c", "alice", CLOSED_INDEX, then=2),
        _step("delete", CLOSED_INDEX, then=2),
        _step("list", ALL, CLOSED_INDEX, None, 1),
        _step("read_in_pod", "a", "alice", CLOSED_INDEX, then=0.5),
        _step("outage", LOGINS_FAIL, then=0.5),
        _step("outage", None, then=5),
        _step("read_in_pod", "b", "alice", CLOSED_INDEX, then=0.5),
        pools="xyx",
        with_credential="ab",
        has_provider=True,
    ),
    "image-is-made-private-during-the-check-for-pods": _history(
        _step("pull", "b", None, OPEN, then=0.5),
        _step("list", ALL, OPEN_INDEX, None, 1, then=6),
        _step("make_private", repository_of(OPEN), then=0.5),
        pools="xyx",
        with_credential="a",
        seed=647304805,
        has_small_tables=True,
        tried_in=(HANGS,),
    ),
    "keeper-of-a-model-has-no-credential": _history(
        _listed(MODEL), _step("make_private", repository_of(MODEL), then=10), pools="xxyy", with_credential="a"
    ),
    "keeper-of-an-image-has-no-credential": _history(
        _listed(OPEN),
        _step("make_private", repository_of(OPEN), then=10),
        OUTAGE,
        TRY,
        pools="xxyy",
        with_credential="b",
    ),
    "only-a-provider-was-accepted": _history(
        _listed(OPEN_INDEX, copies=None),
        _step("push_and_fail", OPEN_INDEX),
        _step("outage", None, then=5.5),
        _step("list", ALL, MODEL, EACH_POOL, None, then=6),
        _step("list", ALL, MODEL, "z", None, then=13),
        _step("make_private", repository_of(OPEN), then=2),
        pools="xxxy",
        with_credential="ab",
        seed=196750807,
        has_provider=True,
        has_two_platforms=True,
        has_small_tables=True,
        has_small_caches=True,
        has_false_matches=True,
        tried_in=(HANGS,),
    ),
    "secret-is-denied-on-another-node": _history(
        _step("read", "a", "bob", CLOSED, then=4),
        _step("outage", LOGINS_FAIL),
        _step("read", "c", "bob", CLOSED, then=2),
    ),
    "keeper-of-this-platform-has-just-given-way": _history(
        _step("read", "b", "bob", OPEN, then=1),
        _step("list", ALL, OPEN, EACH_POOL, 1, then=8.4),
        _step("lose", OPEN, "blobs", then=2),
        _step("fill", "a", "below the reserve", then=3),
        pools="yxy",
        with_credential="a",
        seed=294924593,
        has_two_platforms=True,
        has_false_matches=True,
        tried_in=(PAGE,),
    ),
    "deleted-image-is-made-private-for-a-while": _history(
        _listed(OPEN, "x"),
        _step("delete", OPEN, then=5),
        _step("make_private", repository_of(OPEN), then=2),
        _step("pull", "c", None, OPEN, then=1),
        _step("make_public", repository_of(OPEN)),
    ),
    "deleted-public-image-changes-its-keeper-and-is-made-private": _history(
        _step("list", ALL, OPEN_INDEX, "x", 1, then=9),
        _step("delete", OPEN_INDEX, then=5),
        _step("pin", OPEN_INDEX, then=12),
        _step("make_private", repository_of(OPEN_INDEX), then=15),
        pools="yxx",
        with_credential="a",
        seed=865272343,
        tried_in=("502",),
    ),
    "check-for-pods-times-out": _history(
        _step("delete", OTHER, then=0.5),
        _step("list", "b", OPEN_INDEX, None, None, then=2),
        _step("suspend", then=0.05),
        pools="xyyy",
        with_credential="a",
        seed=639428882,
        has_two_platforms=True,
        tried_in=(PAGE,),
    ),
    "first-keeper-has-just-left-when-a-page-comes": _history(
        _step("read", "c", "alice", CLOSED_INDEX, then=0.05),
        _step("list", ALL, CLOSED_INDEX, EACH_POOL, 1, then=6),
        _step("fill", KEEPER, "full", then=3),
        _step("free", ALL, then=2),
        _step("list", ALL, CLOSED_INDEX, None, 1, then=6),
        pools="xyy",
        with_credential="ab",
        seed=731019818,
        asks_few=True,
        tried_in=(PAGE,),
    ),
    "outage-begins-just-after-the-denial-of-the-node": _history(
        _step("read", "d", "bob", CLOSED, then=1),
        _step("list", ALL, CLOSED, "y", 2, then=6.5),
        _step("revoke", "robot", then=3),
        pools="yyyy",
        with_credential="a",
        seed=949415582,
        has_two_platforms=True,
        has_small_tables=True,
        has_tokens=True,
        tried_in=(DROPS,),
    ),
    "revoked-token-gets-a-maintenance-page-for-a-file-of-its-model": _history(
        GATE,
        _step("pull", "c", "alice", MODEL, then=0.5),
        _step("revoke", "alice", then=6),
        _step("pull", "c", "alice", MODEL, then=0.5),
        _step("outage", PAGE, then=2),
        _step("read", "c", "alice", MODEL, then=0.5),
        _step("outage", "502", then=6),
        _step("pull", "c", "alice", MODEL),
    ),
    **ABOUT_STARTS,
    **ABOUT_PARITY,
}
