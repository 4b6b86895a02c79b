"""The syntax of the list."""

import re

import pytest

from app.keep.keep_list.entries import parse_list


@pytest.mark.parametrize("text", ["", "cache-size: 1GiB", "keep-grace: 1m", "keep:", "keep: null", "keep: []"])
def test_empty_list(text: str) -> None:
    assert parse_list(text.encode()) == ((), None)


def test_spellings_of_one_goal_have_one_id() -> None:
    (short, long), _ = parse_list(
        b"keep: [alpine, {image: 'docker.io/library/alpine:latest', copies: 2, unpack: true}]"
    )
    assert short.goal.id == long.goal.id
    assert (short.copies, short.goal.unpack, long.copies, long.goal.unpack) == (None, False, 2, True)


def test_selector_needs_all_labels_with_one_of_their_values() -> None:
    [entry], _ = parse_list(b"keep: [{image: a, node-selector: {gpu: true, pool: [x, y]}}]")
    assert entry.matches({"gpu": "true", "pool": "y", "other": "1"})
    assert not entry.matches({"gpu": "true", "pool": "z"})
    assert not entry.matches({"pool": "x"})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("keep: alpine", "expected the key keep with a list"),
        ("- alpine", "expected the key keep with a list"),
        ("keeps: [alpine]", "expected the key keep, and found one like .keeps"),
        ("Keep: [alpine]", "expected the key keep, and found"),
        ("keep: [", "line 1, column 8"),
    ],
)
def test_file_without_a_list_is_refused(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_list(text.encode())


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("keep: [{copies: 2}]", "entry 1: expected exactly one of"),
        ("keep: [{image: a, copies: 0}]", "entry 1: copies: .* 1"),
        ("keep: [{image: a, replicas: 2}]", "entry 1: replicas"),
        ("keep: [{image: a, include: b}]", "only for models"),
        ("keep: [{model: 'hf://a/b', unpack: true}]", "only an image"),
        ("keep: [{model: org/name}]", "not valid for the key model"),
        ("keep: [{image: 'https://host/file?sig=secret'}]", r"/…\w{8}\?… is not valid for the key image"),
        ("keep: ['a b']", "entry 1: invalid image reference"),
    ],
)
def test_invalid_entry_is_named_and_the_others_count(text: str, message: str) -> None:
    [valid], fault = parse_list(f"{text[:-1]}, alpine]".encode())
    assert valid.goal.reference.repository == "library/alpine"
    assert re.search(message, fault)
