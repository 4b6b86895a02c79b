"""A node of a release and one of this tree share content, as during a rolling upgrade. They share no access records."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import permutations, product
from pathlib import Path

import pytest

from tests.releases.nodes import THIS_TREE, running_releases, wait_until_joined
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


def test_crowd_costs_at_most_two_copies(tmp_path: Path, origin: Origin) -> None:
    releases = [LAST_RELEASE, LAST_RELEASE, THIS_TREE, THIS_TREE]
    options = ["--registry", f"reg.test={origin.url}", "--chunk-size", "1MiB"]
    copies = {}
    with running_releases(tmp_path, releases, *options, each=[(), (), PATIENT, PATIENT]) as nodes:
        crowds = {"together": [nodes], "old-first": [nodes[:1], nodes[1:]], "new-first": [nodes[3:], nodes[:3]]}
        for (name, waves), credential in product(crowds.items(), (None, ALICE)):
            readers = {credential} if credential else None
            image = Repository(origin, f"{name}/{'private' if readers else 'public'}", readers, layer_size=3 << 20)
            for wave in waves:
                wait_until_agreed(nodes)
                with ThreadPoolExecutor(len(wave)) as pool:
                    assert list(pool.map(partial(image.parts_for, credential=credential), wave)) == [ALL_PARTS] * len(
                        wave
                    )
            copies[image.name] = round(image.copies, 2)
    assert {name: count for name, count in copies.items() if not 1 <= count <= 2} == {}


def test_outage_opens_nothing_until_the_upgrade_has_brought_the_grants_together(tmp_path: Path, origin: Origin) -> None:
    registry = "--registry", f"reg.test={origin.url}"
    with running_releases(tmp_path, [LAST_RELEASE, THIS_TREE], *registry, each=[(), PATIENT]) as nodes:
        pulled = []
        for first, second in permutations(nodes):
            public = Repository(origin, f"public/{first.name}")
            private = Repository(origin, f"private/{first.name}", {ALICE, BOB})
            assert public.parts_for(first) == private.parts_for(first, ALICE) == ALL_PARTS
            public.trouble = private.trouble = OUTAGE
            wait_until_agreed(nodes)
            assert public.parts_for(first) == private.parts_for(first, ALICE) == ALL_PARTS
            assert private.parts_for(second) == private.parts_for(second, BOB) == set()
            pulled.append((second, public, private))

        nodes[0].upgrade()

        wait_until_joined(nodes)
        wait_until_agreed(nodes)
        for second, public, private in pulled:
            assert public.parts_for(second) == private.parts_for(second, ALICE) == ALL_PARTS
            assert private.parts_for(second) == private.parts_for(second, BOB) == set()
