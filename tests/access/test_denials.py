"""How far a refusal reaches in a later outage: across endpoints and restarts."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.world import ALICE, TOKEN, World
from tests.support import made
from tests.support.origin import always
from tests.upstream.conversation import response

pytestmark = pytest.mark.system

GATED = "org/gated/resolve/main"


@pytest.fixture
def node(tmp_path: Path, world: World) -> Iterator[LocalNode]:
    with local_node(tmp_path, *world.options, "--tag-ttl", "0", "--consent-ttl", "0") as running:
        yield running


def let_responses_expire() -> None:
    """A node repeats a response for a second without asking the gate."""
    time.sleep(1.1)


def status(node: LocalNode, target: str, authorization: str | None = None) -> int:
    return node.ask(target, headers={"Authorization": authorization} if authorization else {}).status


@pytest.mark.parametrize("endpoint", ["/hf/", "/blobs/{hub}/"])
@pytest.mark.parametrize("is_accepted_again", [False, True])
def test_denial_of_one_file_covers_a_model_without_lists(
    node: LocalNode, world: World, endpoint: str, is_accepted_again: bool
) -> None:
    world.hub.has_lists = False
    repository, other = world.hub.repositories["org/gated"], endpoint.format(hub=world.hub.url)
    config, weights, tokens = f"{other}{GATED}/config.json", f"/hf/{GATED}/model.bin", repository.tokens
    assert [status(node, one, TOKEN) for one in (config, weights)] == [200, 200]
    repository.tokens = frozenset({"another"})
    let_responses_expire()
    assert status(node, config, TOKEN) == 403
    if is_accepted_again:
        repository.tokens = tokens
        assert status(node, config, TOKEN) == 200

    world.cause("500")

    assert [status(node, one, TOKEN) for one in (config, weights)] == [200 if is_accepted_again else 502, 502]


@pytest.mark.parametrize("refused_at", ["/v2", "/blobs"])
def test_denial_covers_a_repository_through_the_other_endpoint(node: LocalNode, world: World, refused_at: str) -> None:
    path = f"/v2/alice/app/blobs/{made.digest_of(world.images['alice/app'].layer)}"
    targets = {"/v2": f"{path}?ns=reg.test", "/blobs": f"/blobs/{world.origin.url}{path}"}
    assert [status(node, one, ALICE) for one in targets.values()] == [200, 200]
    world.revoked.add(ALICE)
    let_responses_expire()
    assert status(node, targets.pop(refused_at), ALICE) != 200

    world.cause("500")

    assert status(node, targets.popitem()[1], ALICE) != 200


def test_closed_file_stays_closed_after_a_restart(node: LocalNode, world: World) -> None:
    target = f"/blobs/{world.origin.url}/files/open"
    assert status(node, target) == 200
    world.origin.at("/files/open", always(response(403)))
    let_responses_expire()
    assert status(node, target) == 403
    node.restart()

    world.origin.at("/files/open", always(response(500)))

    assert status(node, target) == 502
