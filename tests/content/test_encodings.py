"""Files that upstream sends compressed to some clients and uncompressed to others."""

import json

import pytest

from app.content.key import ContentKey
from app.content.names import Resolution
from app.content.validator import Validator

TAG = Validator('"1"', None, None)
URL = "https://files.test/x"


def test_both_forms_of_a_file_are_cached_separately() -> None:
    plain = ContentKey.of_url(URL, TAG)
    assert plain.text == "url:6e83763ce38eb0c1f39dbd8c82afa5db104c09e947182ccba175875ea9605032", (
        "released versions cached the file under this key"
    )
    assert len({plain, ContentKey.of_url(URL, TAG, "gzip"), ContentKey.of_url(URL, TAG, "br")}) == 3


def test_encoding_survives_saving_a_resolution() -> None:
    compressed = Resolution(3, validator=TAG, encoding="gzip")
    assert Resolution.from_json(compressed.to_json()) == compressed


@pytest.mark.parametrize(
    "fields",
    [
        {"size": True},
        {"size": -1},
        {"digest": "sha256:short"},
        {"media_type": "a\r\nSet-Cookie: b"},
        {"headers": [["link", "a\r\nSet-Cookie: b"]]},
        {"headers": [["link", "a\n"]]},
        {"validator": {"etag": "a\nb", "last_modified": None, "size": None}},
        {"ranged": 1},
        {"seen_at": "1"},
        {"from_a_newer_node": 1},
    ],
)
def test_invalid_resolution_is_refused(fields: dict[str, object]) -> None:
    valid = json.loads(Resolution(3, validator=TAG).to_json())
    with pytest.raises(ValueError, match=f"invalid Resolution.*({next(iter(fields))})"):
        Resolution.from_json(json.dumps(valid | fields))
