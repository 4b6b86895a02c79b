"""All repositories of a company share one base layer, and are kept. No cost grows with the number of the others."""

import asyncio
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import pytest

from app.access.background.readiness import Servable
from app.access.records import fact_files
from app.access.rules.decision import Identity
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name
from tests.access.authorizers import HOST, IMAGE, REPOSITORY, Listed, running_authorizers

NODE = Identity("Basic node", is_node=True)


@dataclass
class AllListed(Listed):
    """A keep list with an image in each repository."""

    images: dict[Name, ManifestInRegistry | None] = field(default_factory=dict)

    def scopes(self) -> dict[Name, ManifestInRegistry | None]:
        return self.images

    def keepers(self, scope: Name) -> list[str]:
        return self.all_keepers() or []

    def keeps(self, key: ContentKey, scope: Name) -> bool:
        return self.me in self.keepers(scope)


@dataclass(frozen=True)
class Cost:
    facts: int
    messages: int
    facts_in_messages: int
    bytes_written: int


async def cost_of(folder: Path, repositories: int, passwords: int) -> Cost:
    """Pull each repository with each password on one node, while another keeps them. Then start one in an outage."""
    names = [REPOSITORY, *(f"team/service-{number}" for number in range(1, repositories))]
    images = {Name.of_scope(f"{HOST}/{name}"): replace(IMAGE, repository=name) for name in names}
    written = 0

    def counted_line(scoped: fact_files.Scoped, line=fact_files._line) -> bytes:
        nonlocal written
        written += len(data := line(scoped))
        return data

    with (
        patch("tests.access.authorizers.Listed", lambda *given: AllListed(*given, images=images)),
        patch.object(fact_files, "_line", counted_line),
    ):
        async with running_authorizers(folder) as cluster:
            keeper, worker = cluster.keeper(NODE), cluster.node()
            for number in range(passwords):
                cluster.accept(NODE, secret := Identity(f"Basic password-{number}"))
                assert all(await asyncio.gather(*(worker.pulls(secret, repository=name) for name in names)))
                await asyncio.sleep(0.2)
            assert await keeper.pulls()
            assert isinstance(await keeper.check(), Servable)
            facts = sum(1 for node in cluster.nodes for scope in images for _ in node.store.of(scope))
            cost = Cost(facts, len(cluster.sent), sum(len(sent) for _, sent in cluster.sent), written)

            await worker.stop()
            cluster.begin_outage()
            assert await cluster.node(credential=NODE).pulls()
            assert await cluster.node().pulls(secret)
            assert not await cluster.node().pulls(Identity("Basic stranger"))
            return cost


@pytest.mark.parametrize(
    ("repositories", "passwords"),
    [(10, 10), pytest.param(200, 100, marks=[pytest.mark.stress, pytest.mark.timeout(3600)])],
)
async def test_ten_times_the_repositories_cost_ten_times_as_much(
    tmp_path: Path, repositories: int, passwords: int
) -> None:
    few = await cost_of(tmp_path / "few", repositories, passwords)
    many = await cost_of(tmp_path / "many", 10 * repositories, passwords)

    print(few, many, sep="\n")
    assert all(0 < large <= 12 * small for small, large in zip(astuple(few), astuple(many), strict=True)), (few, many)
