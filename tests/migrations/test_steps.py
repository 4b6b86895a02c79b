"""Each step of the migration, with documents that the stored caches do not have."""

import hashlib
import json
import os
from pathlib import Path

import pytest

from app.access.repositories import scope_of
from app.access.rules.decision import Principals
from app.cache.document_table import NameTable
from app.cache.layout import Layout, read_whole, write_whole
from app.cache.ownership import CacheRefused, owned
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.reference import ImageReference
from app.content.url_names import public_name
from app.content.validator import Validator
from app.keep.goal import Goal
from app.keep.kept_copies import stored_kept_copies
from app.migrations import FORMAT, migrate
from app.observability.content_labels import Labels
from tests.cache.unopened import unopened_cache
from tests.migrations.records import Migrated, hashed, record_path
from tests.support.trees import files_in

NAME = Name("ab" * 32)
OF_HEADERS = hashlib.sha256(f"headers:{NAME.identity}".encode()).hexdigest()
VERSION = {"size": 5, "validator": {"etag": '"1"', "last_modified": None, "size": None}}
HEADER_RECORD = VERSION | {"media_type": '[["vary", "accept"]]'}
DIGEST = f"sha256:{'a' * 64}"
OLD_COPY = {"version": DIGEST, "seen_at": 5.0, "parts": {DIGEST: 10}, "keys": [DIGEST], "is_private": False}


@pytest.fixture
def layout(tmp_path: Path) -> Layout:
    return Layout(tmp_path)


def write(path: Path, document: object) -> None:
    write_whole(path, json.dumps(document))


def read(path: Path) -> object:
    return json.loads(read_whole(path))


def node_may_read(layout: Layout, image: ImageReference) -> bool:
    client = Principals("a new password", is_node=True)
    return Migrated(layout).allows(client, scope_of(image.location), ContentKey(DIGEST))


class TestStart:
    def test_new_cache_names_its_format(self, layout: Layout) -> None:
        assert migrate(layout, list) == {}
        assert files_in(layout.root).keys() == {"format-3", "lock", "readers", "v2/.migrated.json.3"}

    def test_finished_migration_is_not_repeated(self, layout: Layout) -> None:
        migrate(layout, list)
        layout.prepare()
        write(record_path(layout, "ab"), {"grants": {"public": None}})
        migrate(layout, list)
        assert record_path(layout, "ab").exists()

    def test_folder_of_another_process_is_left_alone(self, layout: Layout) -> None:
        with owned(layout), pytest.raises(CacheRefused, match="in use by another peerd"):
            migrate(layout, list)
        assert files_in(layout.root).keys() == {"lock", "readers"}

    def test_highest_number_counts_and_other_files_do_not(self, layout: Layout) -> None:
        for name in (f"format-{FORMAT}", f"format-{FORMAT + 1}.bak", "format-notes"):
            (layout.root / name).touch()
        migrate(layout, list)
        (layout.root / f"format-{FORMAT + 10}").touch()
        with pytest.raises(CacheRefused, match=f"has format {FORMAT + 10},"):
            migrate(layout, list)

    def test_damaged_documents_stop_nothing(self, layout: Layout, caplog: pytest.LogCaptureFixture) -> None:
        write(layout.name(OF_HEADERS), HEADER_RECORD)
        for path in (layout.kept, layout.name(NAME.identity), record_path(layout, "ab")):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"\xff\0")
        before = {name: data for name, data in files_in(layout.root).items() if "consent" not in name}
        assert migrate(layout, list) == {}
        assert before.items() <= files_in(layout.root).items()
        assert not caplog.records


class TestFirstFormat:
    def test_is_deleted(self, layout: Layout) -> None:
        for name in ("contents/aa", "names", "trash"):
            (layout.root / "v1" / name).mkdir(parents=True)
        migrate(layout, list)
        layout.prepare()
        assert not (layout.root / "v1").exists()
        assert not list(layout.trash.iterdir())

    def test_folders_that_peerd_did_not_create_stay(self, layout: Layout) -> None:
        foreign = [layout.root / name for name in ("v0/mine", "v1/mine", "v1/contents", "v3/contents", "var/mine")]
        for folder in foreign:
            folder.mkdir(parents=True)
        migrate(layout, list)
        assert all(folder.exists() for folder in foreign)


class TestFileHeaders:
    @pytest.mark.parametrize(
        ("resolution", "record", "expected"),
        [
            pytest.param(VERSION, HEADER_RECORD, (("vary", "accept"),), id="the same version"),
            pytest.param(
                VERSION, VERSION | {"media_type": f'[["vary", "{"a" * 5000}"]]'}, (("vary", "a" * 5000),), id="long"
            ),
            pytest.param(VERSION, HEADER_RECORD | {"validator": None}, (), id="another version"),
            pytest.param(VERSION | {"headers": [["vary", "own"]]}, HEADER_RECORD, (("vary", "own"),), id="joined"),
            pytest.param(VERSION, VERSION | {"media_type": "text/html"}, (), id="nonsense from a peer"),
        ],
    )
    def test_move_into_the_resolution(self, layout: Layout, resolution: dict, record: dict, expected: tuple) -> None:
        write(layout.name(NAME.identity), resolution)
        os.utime(layout.name(NAME.identity), (1000, 1000))
        write(layout.name(OF_HEADERS), record)
        names = {NAME.identity: json.dumps(resolution), OF_HEADERS: json.dumps(record)}
        write(layout.kept, {"goal": OLD_COPY | {"subject": "file", "names": names}})

        migrate(layout, list)

        table = NameTable(unopened_cache(layout.root))
        for found in ({NAME: table.get(NAME)}, stored_kept_copies(layout)["goal"].resolutions):
            assert found == {NAME: Resolution(5, validator=Validator('"1"', None, None))}
            assert found[NAME].headers == expected
        assert layout.name(NAME.identity).stat().st_mtime == 1000

    def test_unsaved_text_counts_until_the_name_is_written(self, layout: Layout) -> None:
        write(layout.name(NAME.identity), VERSION)
        cache = unopened_cache(layout.root)
        cache.unsaved_documents[layout.name(NAME.identity)] = json.dumps({"size": 6})
        table = NameTable(cache)
        assert table.get(NAME) == Resolution(6)
        table.put(NAME, Resolution(7))
        assert table.get(NAME) == Resolution(7)


class TestKeptCopies:
    @pytest.mark.parametrize("text", ["alpine:3", "index.docker.io/library/alpine:3", "Reg.Test:443/team/app:1"])
    def test_downloaded_image_gets_subject_tag_and_grant(self, layout: Layout, text: str) -> None:
        image = ImageReference.parse(text)
        goal, identity = Goal(image), hashed(DIGEST)
        write(layout.kept, {goal.id: OLD_COPY})
        write(record_path(layout, identity), {"is_private": True, "grants": {"password": 10}})

        migrate(layout, lambda: [goal])

        copy = stored_kept_copies(layout)[goal.id]
        assert (copy.subject, copy.parts, copy.keys) == (goal.subject, {DIGEST: 10}, (DIGEST,))
        assert {name: str(found.digest) for name, found in copy.resolutions.items()} == {image.name: DIGEST}
        assert node_may_read(layout, image)

    @pytest.mark.parametrize("kind", ["copied", "public", "lost", "full"])
    def test_no_grant_is_guessed(self, layout: Layout, kind: str) -> None:
        image = ImageReference.parse("reg.test/team/app:1")
        grants = {
            "copied": ["password", f"copied in {scope_of(image.location).identity[:32]}"],
            "public": ["public"],
            "lost": [],
            "full": map(str, range(64)),
        }
        write(layout.kept, {Goal(image).id: OLD_COPY})
        write(record_path(layout, hashed(DIGEST)), {"grants": dict.fromkeys(grants[kind])})
        migrate(layout, lambda: [Goal(image)])
        assert not node_may_read(layout, image)

    def test_tag_beside_a_digest_counts_only_after_its_deletion(self, layout: Layout) -> None:
        image = ImageReference.parse(f"reg.test/team/app:1@{DIGEST}")
        write(layout.kept, {Goal(image).id: OLD_COPY})
        migrate(layout, lambda: [Goal(image)])
        assert list(stored_kept_copies(layout)[Goal(image).id].resolutions) == [Name.of_deleted(image.name)]

    def test_copy_waits_for_a_list_that_has_it(self, layout: Layout, caplog: pytest.LogCaptureFixture) -> None:
        goal = Goal(ImageReference.parse("reg.test/team/app:1"))
        write(layout.kept, {goal.id: OLD_COPY | {"subject": None}})

        migrate(layout, list)
        assert "the keep list has no entry for one of the kept copies" in caplog.text
        assert stored_kept_copies(layout)[goal.id].keys == (DIGEST,)

        migrate(layout, lambda: [goal])
        assert stored_kept_copies(layout)[goal.id].subject == goal.subject


class TestUrlLabels:
    @pytest.mark.parametrize(
        ("kind", "stored", "migrated"),
        [
            ("file", "https://a.test/t/secret/tool.conda", public_name("https://a.test/t/secret/tool.conda")),
            ("file", "https://a.test/…/secret", "https://a.test/…b74be4c4"),
            ("file", "https://a.test/secret", "https://a.test/…0f7cb888"),
            ("file", "https://a.test/…0123abcd", "https://a.test/…0123abcd"),
            ("model", "hf://org/model/a@c", "hf://org/model/a@c"),
        ],
    )
    def test_paths_leave_the_disk(self, layout: Layout, kind: str, stored: str, migrated: str) -> None:
        label = {"kind": kind, "name": stored, "content": "url:1", "size": 2}
        for _ in range(2):  # 0.9.0 writes such names again after a rollback.
            write(layout.labels, {"consent": "auto", "labels": [label]})
            migrate(layout, list)
            assert read(layout.labels) == {"consent": "auto", "labels": [label | {"name": migrated}]}

    async def test_labels_that_the_disk_refused_are_used_and_saved_later(self, layout: Layout) -> None:
        def saved(name: str) -> dict[str, object]:
            return {"consent": "auto", "labels": [{"kind": "file", "name": name, "content": "url:1", "size": 2}]}

        write(layout.labels, saved("https://a.test/secret/b"))
        labels = Labels(layout, "auto", unsaved=json.dumps(saved("https://a.test/…/b")))
        async with labels.stored(set):
            assert [label.name for label in labels] == ["https://a.test/…/b"]
        assert read(layout.labels) == saved("https://a.test/…/b")
