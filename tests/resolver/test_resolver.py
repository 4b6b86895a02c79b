"""For how long and for whom resolutions are reused, and which one is the last known."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from app.cache.document_table import NameTable
from app.content.digest import Digest
from app.content.location import ManifestInRegistry
from app.content.names import Name, Resolution
from app.content.requester import Requester
from app.errors import ContentUnknown, PeerdError, UpstreamDown
from app.resolver.resolution_cache import CachedResolution, ResolutionCache
from app.resolver.resolver import WITHDRAWN_SECONDS, Resolver
from tests.cache.unopened import unopened_cache

TAG = ManifestInRegistry("reg.test", "app", "v1", requester=Requester.NODE)
NAME = Name.of_tag("reg.test", "app", "v1")
OLD, NEW, OTHER = (Resolution(3, Digest.of(text)) for text in (b"old", b"new", b"other"))
TTL = 30.0


@dataclass
class World:
    """A clock, upstream's answer, and a resolver."""

    folder: Path
    now: float = 1000.0
    answer: Resolution | PeerdError = OLD
    asked: int = 0
    metadata_sources: list[object] = field(default_factory=list)

    def __post_init__(self) -> None:
        table = NameTable(unopened_cache(self.folder), limit=3)
        self.resolver = Resolver(
            table, self.metadata_sources, ttl_seconds=TTL, credential_ttl_seconds=10, clock=lambda: self.now
        )

    async def ask(self) -> Resolution:
        self.asked += 1
        if isinstance(self.answer, PeerdError):
            raise self.answer
        return self.answer

    async def resolve(self, name: Name = NAME, **arguments) -> Resolution:
        return await self.resolver.resolve(name, TAG, self.ask, **arguments)


@dataclass(frozen=True)
class Knows:
    """A delegate or a catalogue with one resolution."""

    resolution: Resolution

    async def resolve(self, name: Name, *_: object, **_options: bool) -> Resolution | None:
        return self.resolution if name == NAME else None

    async def resolutions(self, name: Name) -> list[Resolution]:
        return [self.resolution] if name == NAME else []


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


@pytest.mark.parametrize(("credential", "seconds"), [(None, TTL), ("Bearer a", 10)])
async def test_resolution_is_reused_for_its_time_to_live(world: World, credential: str | None, seconds: float) -> None:
    assert await world.resolve(credential=credential) == OLD
    world.answer, world.now = NEW, world.now + seconds - 0.01
    assert await world.resolve(credential=credential) == OLD
    world.now += 0.02
    assert await world.resolve(credential=credential) == NEW


@pytest.mark.parametrize(("first", "second"), [("a", "b"), ("a", None), (None, "a")])
async def test_resolution_is_not_reused_for_another_credential(
    world: World, first: str | None, second: str | None
) -> None:
    await world.resolve(credential=first)
    world.answer = NEW
    assert (await world.resolve(credential=second), await world.resolve(credential=first)) == (NEW, OLD)


async def test_failure_of_upstream_is_raised_although_a_resolution_is_stored(world: World) -> None:
    await world.resolve()
    world.answer, world.now = UpstreamDown("connection refused"), world.now + TTL
    with pytest.raises(UpstreamDown):
        await world.resolve()
    assert await world.resolver.last_known(NAME) == OLD


@pytest.mark.parametrize(("credential", "left"), [(None, None), ("wrong", OLD)])
async def test_only_an_anonymous_404_deletes_a_name(world: World, credential: str | None, left: Resolution) -> None:
    await world.resolve()
    world.answer, world.now = ContentUnknown("404"), world.now + TTL
    with pytest.raises(ContentUnknown):
        await world.resolve(credential=credential)
    assert await world.resolver.last_known(NAME) == left


async def test_last_known_is_the_newest_that_is_usable(world: World) -> None:
    """containerd may have pulled a newer image past this node."""

    async def usable(resolution: Resolution) -> bool:
        return resolution != OTHER

    await world.resolve()
    world.metadata_sources += [Knows(replace(OTHER, seen_at=world.now + 2)), Knows(replace(NEW, seen_at=world.now - 1))]
    assert await world.resolver.last_known(NAME, usable) == OLD
    world.metadata_sources.append(Knows(replace(NEW, seen_at=world.now + 1)))
    assert await world.resolver.last_known(NAME, usable) == world.resolver.remembered(NAME) == NEW


async def test_further_peers_are_asked_if_the_version_of_the_first_is_gone(world: World) -> None:
    class Peers(Knows):
        async def resolutions(self, name: Name) -> list[Resolution]:
            return [OLD, NEW] if name == NAME else []

    async def usable(resolution: Resolution) -> bool:
        return resolution != OLD

    world.metadata_sources.append(Peers(OLD))
    assert await world.resolver.last_known(NAME, usable) == NEW


async def test_kept_version_comes_before_one_that_was_only_heard_of(world: World) -> None:
    world.resolver.set_kept({NAME: replace(NEW, seen_at=world.now - 5)})
    await world.resolve()
    assert await world.resolver.last_known(NAME) == NEW

    async def is_here(found: Resolution) -> bool:
        return found == OLD

    assert await world.resolver.last_known(NAME, is_here=is_here) == OLD
    for number in range(10):
        await world.resolve(Name.of_tag("reg.test", "app", f"other{number}"))
    assert await world.resolver.last_known(NAME) == NEW


async def test_no_more_resolutions_are_remembered_than_the_table_has(world: World) -> None:
    """With a long `--tag-ttl`, a client that reads a million files would fill the memory."""
    tags = [Name.of_tag("reg.test", "app", f"v{number}") for number in range(10)]
    for tag in tags:
        await world.resolve(tag)
    assert [await world.resolver.fresh(tag) for tag in tags] == [None] * 7 + [OLD] * 3


async def test_other_nodes_count_only_in_an_outage(world: World) -> None:
    world.metadata_sources.append(Knows(replace(OTHER, seen_at=world.now + 1)))
    assert await world.resolver.last_known(NAME) == OTHER
    assert await world.resolve() == OLD


async def test_memory_has_only_the_most_recently_used() -> None:
    recent = ResolutionCache(bytes_max=50_000)
    large = CachedResolution(replace(OLD, headers=(("link", "x" * 8000),)))
    await recent.put(NAME, None, large, TTL)
    for number in range(20):
        await recent.put(NAME, str(number), large, TTL)
        assert await recent.get(NAME, None) == large
    assert [number for number in range(20) if await recent.get(NAME, str(number))] == [16, 17, 18, 19]
    await recent.clear(NAME)
    assert await recent.get(NAME, "19") is None


async def test_former_holder_answers_peers_that_have_not_heard_of_the_handover(world: World) -> None:
    kept = Name.of_kept(NAME)
    world.resolver.set_kept({NAME: OLD})
    world.resolver.set_kept({})
    assert (world.resolver.remembered(kept), world.resolver.for_peers(kept)) == (None, OLD)
    world.now += WITHDRAWN_SECONDS
    assert world.resolver.for_peers(kept) is None


@pytest.mark.parametrize("credential", [None, "a"])
@pytest.mark.parametrize(("later", "expected"), [(NEW, NEW), (ContentUnknown("deleted"), None)])
async def test_slow_answer_does_not_replace_that_of_a_later_request(
    world: World, credential: str | None, later: Resolution | PeerdError, expected: Resolution | None
) -> None:
    async def overtaken() -> Resolution:
        world.answer, world.now = later, world.now + 1
        with suppress(ContentUnknown):
            await world.resolve(asks_alone=True)
        return OLD

    await world.resolver.resolve(NAME, TAG, overtaken, credential=credential)
    assert (await world.resolver.fresh(NAME), world.resolver.remembered(NAME)) == (expected, expected)
