"""Each form in which 0.8.0 stores who may read what gives the same verdict after the migration."""

import errno
import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from app.access.rules.decision import Principals
from app.access.rules.facts import PASSWORDS_MAX, PUBLIC, THIS_NODE, UNDATED, Contains, Outcome, Verdict, content_id
from app.cache.layout import Layout, Meta, read_whole, write_whole
from app.cache.small_content import store
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name
from app.migrations import migrate
from tests.cache.unopened import unopened_cache
from tests.migrations.records import Migrated, hashed, principal, write_denial, write_line, write_record
from tests.support.oci import CONFIG, LAYER, MANIFEST, descriptor, document

APP, OTHER = Name.of_scope("reg.test/app"), Name.of_scope("reg.test/other")
APP_ID = APP.identity[:32]
URL, FILE = Name.of_scope("https://files.test/a"), ContentKey("url:1")

MANIFEST_DATA = document(config=descriptor(CONFIG, b"config"), layers=[descriptor(LAYER, b"layer")])
TOP, BASE, UNLISTED = (ContentKey.of_digest(Digest.of(data)) for data in (MANIFEST_DATA, b"layer", b"unlisted"))

ANYBODY = Principals(PUBLIC)
ALICE, BOB, STRANGER = (Principals(principal(APP, name)) for name in ("alice", "bob", "stranger"))
NODE = Principals(principal(APP, "a new password"), is_node=True)
CLIENTS = {"anybody": ANYBODY, "alice": ALICE, "bob": BOB, "stranger": STRANGER, "node": NODE}


@pytest.fixture
def layout(tmp_path: Path) -> Layout:
    return Layout(tmp_path)


def migrated(layout: Layout) -> Migrated:
    """Also after a rollback, because 0.8.0 deletes the mark of a finished migration."""
    (layout.root / "v2/.migrated.json.3").unlink(missing_ok=True)
    assert migrate(layout, list) == {}
    return Migrated(layout)


def readers(node: Migrated, key: ContentKey, scope: Name = APP, **flags: bool) -> set[str]:
    return {name for name, client in CLIENTS.items() if node.allows(client, scope, key, **flags)}


def cache_manifest(layout: Layout) -> None:
    layout.prepare()
    meta = Meta(TOP, len(MANIFEST_DATA), 4096, Digest.of(MANIFEST_DATA), kind="manifest", media_type=MANIFEST)
    store(unopened_cache(layout.root), meta, MANIFEST_DATA)


def write_private_image(layout: Layout) -> None:
    """Alice and the node have pulled all of it. Bob has skipped the layer."""
    members = [ALICE.presented, f"node-{APP_ID}"]
    write_record(layout, APP, dict.fromkeys([*members, BOB.presented]), is_refused=True, wants_password=True)
    write_record(layout, TOP, dict.fromkeys([*members, BOB.presented, f"confirmed in {APP_ID}"], 5))
    write_record(layout, BASE, dict.fromkeys([*members, f"confirmed in {APP_ID}"], 5))


class TestGrants:
    def test_members_read_what_their_repository_contains(self, layout: Layout) -> None:
        write_private_image(layout)
        write_record(layout, OTHER, {principal(OTHER, "alice"): None})
        write_record(layout, UNLISTED, {principal(OTHER, "alice"): 5, f"confirmed in {OTHER.identity[:32]}": 5})
        node = migrated(layout)
        assert readers(node, TOP) == readers(node, BASE) == {"alice", "bob", "node"}
        assert readers(node, UNLISTED) == readers(node, BASE, OTHER) == set()
        assert [one.wants_password for one in node.local.store.of(APP).verdicts(PUBLIC)] == [True]

    def test_grants_are_undated_so_that_the_registry_is_asked_again(self, layout: Layout) -> None:
        write_private_image(layout)
        assert {one.date for one in migrated(layout).local.store.of(APP)} == {UNDATED}

    def test_grant_without_a_record_of_its_scope_counts_for_its_credential(self, layout: Layout) -> None:
        owner = Principals(principal(URL, "token"))
        layout.prepare()
        store(unopened_cache(layout.root), Meta(FILE, 1, 4096), b"x")
        write_record(layout, FILE, {owner.presented: None})
        node = migrated(layout)
        assert readers(node, FILE, URL) == set()
        assert node.allows(owner, URL, FILE)
        assert Migrated(layout).allows(owner, URL, FILE)

    def test_such_a_grant_does_not_return_when_its_denial_is_displaced(self, layout: Layout) -> None:
        write_record(layout, BASE, {ALICE.presented: 5})
        node = migrated(layout)
        assert readers(node, BASE) == {"alice"}
        node.local.store.add(APP, [Verdict(ALICE.presented, Outcome.DENIED, 1, "user")])
        node.local.store.add(APP, [Verdict(str(one), Outcome.MEMBER, 2, "user") for one in range(PASSWORDS_MAX)])
        assert not node.local.store.of(APP).verdicts(ALICE.presented)
        assert readers(node, BASE) == set()

    def test_copy_from_peers_gives_the_node_no_access(self, layout: Layout) -> None:
        write_record(layout, APP, {ALICE.presented: None})
        write_record(layout, BASE, {f"copied in {APP_ID}": None, f"confirmed in {APP_ID}": 5})
        assert readers(migrated(layout), BASE) == {"alice"}

    def test_pod_reads_only_what_a_pod_has_got(self, layout: Layout) -> None:
        write_private_image(layout)
        write_record(layout, TOP, {ALICE.presented: 5, BOB.presented: 5, f"pod-{ALICE.presented}": None})
        node = migrated(layout)
        assert (readers(node, TOP, is_pod=True), readers(node, BASE, is_pod=True)) == ({"alice"}, set())

    def test_records_leave_kept_copies(self, layout: Layout) -> None:
        copy = {"version": TOP.text, "seen_at": 5.0, "parts": {TOP.text: 5}, "subject": "subject"}
        records = {
            APP.identity: {"grants": {ALICE.presented: None}},
            hashed(TOP.text): {"grants": {ALICE.presented: 5}},
        }
        write_whole(layout.kept, json.dumps({"goal": copy | {"records": records}}))
        assert readers(migrated(layout), TOP) == {"alice"}
        assert json.loads(read_whole(layout.kept)) == {"goal": copy}


class TestPublicContent:
    @pytest.fixture(params=["label", "grant"])
    def layout(self, tmp_path: Path, request: pytest.FixtureRequest) -> Layout:
        """An image has no label if only clients with a pull secret have requested it."""
        layout = Layout(tmp_path)
        cache_manifest(layout)
        for key in (TOP, BASE, UNLISTED):
            write_record(layout, key, {"public": 5})
        if request.param == "label":
            label = {"kind": "image", "name": "reg.test/app:1", "content": TOP.text, "size": 5}
            write_whole(layout.labels, json.dumps({"consent": "auto", "labels": [label]}))
        else:
            write_record(layout, TOP, {"public": 5, principal(APP, None): 5})
        return layout

    def test_counts_only_in_the_repositories_whose_manifests_list_it(self, layout: Layout) -> None:
        node = migrated(layout)
        assert readers(node, TOP) == readers(node, BASE) == {"anybody"}
        assert readers(node, UNLISTED) == readers(node, BASE, OTHER) == set()

    def test_ends_in_a_repository_that_has_become_private(self, layout: Layout) -> None:
        write_denial(layout, f"closed-{APP_ID}")
        assert readers(migrated(layout), BASE) == set()

    def test_private_layer_of_a_public_manifest_stays_private(self, layout: Layout) -> None:
        write_record(layout, BASE, {principal(OTHER, "alice"): 5})
        assert readers(migrated(layout), BASE) == set()


class TestImports:
    @pytest.mark.parametrize(
        ("marks", "expected"), [([], {"anybody"}), (["cached before 0.2.0"], set())], ids=["imported", "guessed"]
    )
    def test_count_only_where_imports_are_shared(self, layout: Layout, marks: list[str], expected: set[str]) -> None:
        write_record(layout, APP, {})
        write_record(layout, BASE, dict.fromkeys([f"open in {APP_ID}", *marks]))
        node = migrated(layout)
        assert readers(node, BASE, shares_imports=True) == expected
        assert readers(node, BASE) == readers(node, BASE, OTHER, shares_imports=True) == set()

    def test_need_no_record_of_their_repository(self, layout: Layout) -> None:
        write_record(layout, BASE, {f"open in {APP_ID}": None})
        node = migrated(layout)
        assert readers(node, BASE, shares_imports=True) == {"anybody"}
        assert readers(node, BASE, OTHER, shares_imports=True) == set()


def single_denial(key: str, extent: str) -> str:
    return hashed(f"{key} {extent} {TOP}")[:32]


EVERY = {"alice", "bob", "node"}

# The mark, who loses the manifest, who loses the layer, and who loses the manifest if it turns out to be deleted.
DENIALS = {
    "password": (ALICE.presented, {"alice"}, {"alice"}, {"alice"}),
    "node": (f"node-{APP_ID}", {"node"}, {"node"}, {"node"}),
    "node, by a 404": (f"hidden-node-{APP_ID}", {"node"}, {"node"}, {"node"}),
    "one manifest": (single_denial(ALICE.presented, "CONTENT"), {"alice"}, set(), {"alice"}),
    "one manifest, by a 404": (single_denial(BOB.presented, "CONTENT_UNLESS_DELETED"), {"bob"}, set(), set()),
    "one manifest for the node": (single_denial(f"node-{APP_ID}", "CONTENT"), {"node"}, set(), {"node"}),
}


class TestDenials:
    @pytest.mark.parametrize("situation", ["cached", "only in containerd", "after a rollback"])
    @pytest.mark.parametrize("name", DENIALS)
    def test_each_keeps_its_reach(self, layout: Layout, name: str, situation: str) -> None:
        mark, *expected = DENIALS[name]
        write_private_image(layout)
        if situation != "only in containerd":
            cache_manifest(layout)
        if situation == "after a rollback":
            store = migrated(layout).local.store
            store.add(APP, [Verdict(one, Outcome.MEMBER, 1) for one in (ALICE.presented, BOB.presented, THIS_NODE)])
        write_denial(layout, mark)
        node = migrated(layout)
        found = readers(node, TOP), readers(node, BASE), readers(node, TOP, is_deleted=True)
        assert [EVERY - one for one in found] == expected

    def test_closed_repository_stays_closed_after_a_rollback(self, layout: Layout) -> None:
        public = [Verdict(PUBLIC, Outcome.ALLOWED, 1), Contains(content_id(BASE), PUBLIC, 1)]
        migrated(layout).local.store.add(APP, public)
        assert readers(Migrated(layout), BASE) == {"anybody"}
        write_denial(layout, f"closed-{APP_ID}")
        assert readers(migrated(layout), BASE) == set()

    def test_denial_without_a_scope_ends_the_grant_of_a_peer(self, layout: Layout) -> None:
        write_denial(layout, ALICE.presented, seconds=1000)
        node = migrated(layout)
        for date, expected in ((999_999, set()), (1_000_001, {"alice"})):
            theirs = [Verdict(ALICE.presented, Outcome.MEMBER, date), Contains(content_id(BASE), ALICE.presented, date)]
            node.local.store.add(APP, theirs)
            assert readers(node, BASE) == expected

    def test_grant_from_after_a_rollback_ends_no_denial(self, layout: Layout) -> None:
        migrated(layout).local.store.add(APP, [Verdict(ALICE.presented, Outcome.DENIED, 1)])
        write_private_image(layout)
        assert readers(migrated(layout), BASE) == {"bob", "node"}


class TestAccessLists:
    @pytest.mark.parametrize(
        ("lines", "is_allowed"),
        [
            ({"accepted": 1}, True),
            ({"one-pull": 1}, True),
            ({"holder": 1}, True),
            ({"cleared": 1}, False),
            ({"accepted": 1, "refused": 1}, False),
            ({"accepted": 2, "refused": 1}, True),
            ({"holder": 2, "refused": 1}, False),
            ({"holder": 1, "refused": 2, "cleared": 3}, True),
        ],
        ids=str,
    )
    def test_newest_line_counts(self, layout: Layout, lines: dict[str, int], *, is_allowed: bool) -> None:
        write_record(layout, BASE, {f"confirmed in {APP_ID}": 5})
        for kind, date in lines.items():
            write_line(layout, APP, kind, ALICE.presented, date)
        assert readers(migrated(layout), BASE) == ({"alice"} if is_allowed else set())

    def test_denial_ends_the_grant_in_a_record(self, layout: Layout) -> None:
        write_private_image(layout)
        write_line(layout, APP, "refused", ALICE.presented, 1)
        assert readers(migrated(layout), BASE) == {"bob", "node"}

    def test_denial_of_anonymous_requests_closes_a_file(self, layout: Layout) -> None:
        write_record(layout, FILE, {"public": None})
        assert readers(migrated(layout), FILE, URL) == {"anybody"}
        write_line(layout, URL, "refused", principal(URL, None), 1)
        assert readers(migrated(layout), FILE, URL) == set()

    def test_pods_and_users(self, layout: Layout) -> None:
        write_private_image(layout)
        write_line(layout, APP, "accepted", ALICE.presented, 1)
        write_line(layout, APP, "user", f"abcd{ALICE.presented[4:]}", 1)
        write_line(layout, APP, "pod", hashed(f"{ALICE.presented} {hashed(BASE.text)}")[:32], 1)
        node = migrated(layout)
        assert (readers(node, BASE, is_pod=True), readers(node, TOP, is_pod=True)) == ({"alice"}, set())
        assert "abcd" in {one.user for one in node.local.store.of(APP).verdicts(ALICE.presented)}


@pytest.mark.parametrize("suffix", ["", "-unmigrated-0a1b2c3d"], ids=["in place", "renamed by 0.9.0"])
def test_old_stores_are_deleted_only_once_the_facts_are_on_disk(
    layout: Layout, suffix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_private_image(layout)
    write_denial(layout, BOB.presented)
    write_line(layout, APP, "accepted", ALICE.presented, 1)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        unsaved = migrate(layout, list)
    for file in layout.facts.iterdir():
        file.write_bytes(b"")
    assert readers(Migrated(layout, unsaved), BASE) == {"alice", "node"}
    for name in ("consent", "refused", "access"):
        (layout.root / "v2" / name).rename(layout.root / f"v2/{name}{suffix}")

    assert migrate(layout, list) == {}
    assert readers(Migrated(layout), BASE) == {"alice", "node"}
    assert [name for name in os.listdir(layout.root / "v2") if name.startswith(("consent", "refused", "access"))] == []
