"""A node of a release and one of this tree share content and consent, as during a rolling upgrade."""

from itertools import permutations
from pathlib import Path

import pytest

from tests.releases.nodes import THIS_TREE, running_releases
from tests.releases.upstream import ALICE, ALL_PARTS, BOB, OUTAGE, Repository
from tests.support.made import content
from tests.support.nodes import PATIENT, wait_until_agreed
from tests.support.origin import Origin
from tests.support.releases import LAST_RELEASE
from tests.upstream.conversation import Asked, Wire, part, response

pytestmark = pytest.mark.system


def test_each_node_gets_a_file_from_the_other(tmp_path: Path, origin: Origin) -> None:
    data = content("shared", (40 << 20) + 5)
    sent: list[int] = []

    async def answer(asked: Asked, wire: Wire) -> None:
        etag = f'"{asked.target}"'
        whole = response(length=len(data), ETag=etag) if asked.method == "HEAD" else part(data, asked, ETag=etag)
        sent.append(len(whole))
        await wire.send(whole)

    with running_releases(tmp_path, [LAST_RELEASE, THIS_TREE], each=[(), PATIENT]) as nodes:
        for first, second in permutations(nodes):
            target = f"/blobs/{origin.at(f'/first-at-{first.name}', answer)}"
            sent.clear()
            assert first.ask(target).body == data
            wait_until_agreed(nodes)
            assert second.ask(target).body == data
            assert sum(sent) / len(data) == pytest.approx(1, abs=0.1), f"first at {first.name}"


def test_each_node_knows_the_others_tags_and_grants_in_an_outage(tmp_path: Path, origin: Origin) -> None:
    registry = "--registry", f"reg.test={origin.url}"
    with running_releases(tmp_path, [LAST_RELEASE, THIS_TREE], *registry, each=[(), PATIENT]) as nodes:
        for first, second in permutations(nodes):
            public = Repository(origin, f"public/{first.name}")
            private = Repository(origin, f"private/{first.name}", {ALICE, BOB})
            assert public.parts_for(first) == private.parts_for(first, ALICE) == ALL_PARTS
            public.trouble = private.trouble = OUTAGE
            wait_until_agreed(nodes)
            assert public.parts_for(second) == private.parts_for(second, ALICE) == ALL_PARTS
            assert private.parts_for(second) == private.parts_for(second, BOB) == set()
