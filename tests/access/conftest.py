from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from tests.access.authorizers import Authorizers, running_authorizers
from tests.access.private_upstreams import SignedStore, running_signed_store, set_access
from tests.access.world import World, running_world
from tests.support.registry import Registry


@pytest.fixture(scope="module")
def private(htpasswd_registry: Registry) -> Registry:
    """A docker-registry with two users."""
    set_access(htpasswd_registry, colleague=True)
    return htpasswd_registry


@pytest.fixture(scope="module")
def signed_store(new_folder: Callable[[], Path]) -> Iterator[SignedStore]:
    with running_signed_store(new_folder()) as store:
        yield store


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    with running_world(request.node.name) as world:
        yield world


@pytest.fixture
async def authorizers(tmp_path: Path) -> AsyncIterator[Authorizers]:
    async with running_authorizers(tmp_path) as authorizers:
        yield authorizers
