"""In an outage, the result for an image depends neither on which nodes are asked, nor on those that have gone since."""

from pathlib import Path

import pytest

from app.access.rules.decision import ANONYMOUS, Identity
from tests.access.authorizers import ALICE, BOB, LAYER, MANIFEST, SIZE, Authorizers
from tests.access.world import basic
from tests.releases.upstream import ALL_PARTS, OUTAGE, Repository
from tests.support.nodes import PATIENT, end_node, running_nodes, wait_until_agreed
from tests.support.origin import Origin


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
async def test_the_nodes_that_know_the_secret_and_the_layer_are_found(authorizers: Authorizers, restarts: bool) -> None:
    asked, with_secret, with_layer, new = [authorizers.node() for _ in range(4)]
    authorizers.asked_max, authorizers.registry.sizes = 1, {ALICE: SIZE, BOB: SIZE}
    assert await asked.admits(LAYER, BOB, repository="other/app")
    assert await with_secret.admits(MANIFEST, ALICE)
    assert await with_layer.admits(LAYER, BOB)
    for node in (with_secret, with_layer) if restarts else ():
        await node.restart()
    authorizers.begin_outage()
    assert not await new.admits(LAYER, ALICE, repository="other/app")
    assert [await new.admits(LAYER, one) for one in (ALICE, Identity("Basic unused"), ANONYMOUS)] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize("client", [ANONYMOUS, ALICE], ids=["public", "private"])
async def test_access_outlasts_the_nodes_that_are_replaced_within_an_outage(
    authorizers: Authorizers, client: Identity
) -> None:
    old = authorizers.node()
    authorizers.registry.sizes = {client: SIZE}
    assert await old.admits(LAYER, client)
    authorizers.begin_outage()
    for _ in range(3):
        new = authorizers.node()
        assert await new.admits(LAYER, client)
        await old.stop()
        old = new


async def test_node_takes_over_only_the_secret_that_it_has_served(authorizers: Authorizers) -> None:
    """Otherwise a denial on the first node would not end the access of a secret that was used only there."""
    first, second = authorizers.node(), authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert [await first.admits(LAYER, one) for one in (ALICE, BOB)] == [True, True]
    authorizers.begin_outage()
    assert await second.admits(LAYER, ALICE)
    authorizers.registry.failure, authorizers.registry.sizes = None, {}
    assert not await first.admits(LAYER, BOB)
    authorizers.begin_outage()
    assert not await second.admits(LAYER, BOB)


@pytest.mark.system
def test_secret_that_one_node_has_seen_works_on_all_nodes(tmp_path: Path, origin: Origin) -> None:
    """That node has only the manifest. Later, it is gone, and so is the node that has downloaded the image."""
    monday, tuesday = basic("team", "monday"), basic("team", "tuesday")
    image = Repository(origin, "app", {monday, tuesday})
    options = ("--registry", f"reg.test={origin.url}", "--tag-ttl", "0", "--consent-ttl", "0")
    with running_nodes(tmp_path, 4, *options, *PATIENT) as (old, renewed, second, third):
        assert image.parts_for(old, monday) == ALL_PARTS
        assert image.gets(renewed, "manifest", tuesday)
        wait_until_agreed([old, renewed, second, third])
        image.trouble = OUTAGE
        assert image.parts_for(second, tuesday) == ALL_PARTS

        for node in (old, renewed):
            end_node(node)
        third.program.wait_until(lambda: third.sees_alive(2), "seeing 2 members alive")
        wait_until_agreed([second, third])
        assert [image.parts_for(third, one) for one in (tuesday, monday, None)] == [ALL_PARTS, set(), set()]
