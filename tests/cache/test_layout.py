"""Cleaning the cache folder when a node starts."""

import json
from pathlib import Path

import pytest

from app.cache.layout import Layout, Meta
from app.cache.ownership import owned
from app.content.digest import Digest
from app.content.key import ContentKey
from tests.content.core import running_core


async def test_only_damaged_entries_are_deleted(tmp_path: Path) -> None:
    damaged, foreign = (tmp_path / "v2" / "contents" / name for name in (f"ab/{'ab' * 32}", "en/guide"))
    for folder in (damaged, foreign):
        folder.mkdir(parents=True)
    async with running_core(tmp_path, []):
        assert foreign.exists()
        assert not damaged.exists()


def test_files_with_the_names_of_locks_are_not_emptied(tmp_path: Path) -> None:
    for name in ("lock", "readers"):
        (tmp_path / name).write_text("mine")
    with owned(Layout(tmp_path)):
        pass
    assert [(tmp_path / name).read_text() for name in ("lock", "readers")] == ["mine", "mine"]


META_JSON = {
    "key": "url:a",
    "size": 5,
    "chunk_size": 4,
    "digest": f"sha256:{'a' * 64}",
    "verified": False,
    "proof": None,
    "media_type": None,
    "validator": {"etag": '"é"', "last_modified": None, "size": None},
    "last_modified": None,
    "kind": "file",
    "source": "files.test",
}


def test_meta_json_keeps_its_format() -> None:
    text = json.dumps(META_JSON, indent=1)
    meta = Meta.from_json(text)
    assert (meta.key, meta.digest) == (ContentKey("url:a"), Digest("sha256", "a" * 64))
    assert meta.to_json() == text


@pytest.mark.parametrize(
    "fields",
    [{"size": -1}, {"size": "5"}, {"size": 1 << 40}, {"chunk_size": 0}, {"digest": "md5:0"}, {"kind": "?"}, {"new": 1}],
    ids=str,
)
def test_meta_json_with_an_impossible_value_is_refused(fields: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"(?i)meta"):
        Meta.from_json(json.dumps(META_JSON | fields))


@pytest.mark.parametrize("etag", ['"a\tb"', '"a\xa0b"', '"\xc3\x9c"', '"\udce9"'], ids=ascii)
def test_meta_json_keeps_any_etag_that_upstream_sent(etag: str) -> None:
    text = json.dumps(META_JSON | {"validator": {"etag": etag, "last_modified": None, "size": None}}, indent=1)
    assert Meta.from_json(text).to_json() == text
