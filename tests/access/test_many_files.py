"""A build with more files than any table holds displaces nothing that images need in an outage."""

from dataclasses import replace
from pathlib import Path

import pytest

from app.access.records.check_cache import Authorized, CheckCache
from app.cache.document_table import NameTable
from app.content.digest import Digest
from app.content.location import FileAtUrl
from app.content.names import Name, Resolution
from app.content.requester import Requester
from app.content.validator import Validator
from app.hub.formats import RESPONSE_TYPE
from tests.access.authorizers import ALICE, LAYER, subject
from tests.cache.unopened import unopened_cache
from tests.support.oci import MANIFEST

LIMIT = 10
VERSION = Validator('"1"', None, None)
URLS = [f"https://files.test/{number}" for number in range(5 * LIMIT)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "other",
    [
        pytest.param(Resolution(1, validator=VERSION, media_type=MANIFEST), id="version of a URL"),
        pytest.param(Resolution(1, LAYER), id="digest of a file"),
        pytest.param(Resolution(1, LAYER, RESPONSE_TYPE), id="file of a model"),
        pytest.param(Resolution(None, validator=VERSION), id="commit"),
    ],
)
def test_tag_stays(tmp_path: Path, other: Resolution, restarts: bool) -> None:
    cache = unopened_cache(tmp_path)
    tag = Name.of_tag("reg.test", "app", "1")
    table = NameTable(cache, limit=LIMIT)
    table.put(tag, image := Resolution(2, Digest.of(b"{}"), MANIFEST))
    if restarts:
        table = NameTable(cache, limit=LIMIT)
    for url in URLS:
        table.put(Name.of_url(url), other)
    assert table.get(tag) == image
    assert len(list(cache.layout.names())) == LIMIT + 1


def test_answer_in_memory_stays() -> None:
    memory = CheckCache(lambda: 0.0, LIMIT)
    granted = Authorized(None, 1)
    memory.put(subject(LAYER), ALICE, granted, requested_at=0)
    for url in URLS:
        file = replace(subject(LAYER), location=FileAtUrl(url, requester=Requester.NODE), scope=Name.of_scope(url))
        memory.put(file, ALICE, granted, requested_at=0)
    assert memory.get(subject(LAYER), ALICE) == granted
