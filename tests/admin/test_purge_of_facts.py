"""A purge deletes the facts about who may read what it purges, but never a denial."""

from pathlib import Path

import pytest

from app.access.records.fact_files import FactFiles
from app.access.rules.facts import Contains
from app.api_client import api
from app.content.names import Name
from tests.admin.conftest import client
from tests.cache.unopened import unopened_cache
from tests.releases.nodes import THIS_TREE, UpgradableNode, running_releases
from tests.releases.upstream import ALICE, ALL_PARTS, BOB, OUTAGE, UNAUTHORIZED, Repository
from tests.support.origin import Origin
from tests.upstream.conversation import response

pytestmark = pytest.mark.system


def contents_in(node: UpgradableNode, repository: Repository) -> set[str]:
    """The manifests and blobs that a repository contains, according to the node's disk."""
    scope = Name.of_scope(f"reg.test/{repository.name}").identity
    stored = FactFiles(unopened_cache(node.cache_dir)).read()
    return {fact.content for identity, fact in stored if identity == scope and isinstance(fact, Contains)}


def test_grants_go_and_denials_stay(tmp_path: Path, origin: Origin) -> None:
    revoked, blocked, other = (Repository(origin, name, {ALICE, BOB}) for name in ("revoked", "blocked", "other"))
    options = ["--registry", f"reg.test={origin.url}", "--consent-ttl", "0"]
    with running_releases(tmp_path, [THIS_TREE], *options) as (node,):
        for repository in (revoked, blocked, other):
            assert repository.parts_for(node, ALICE) == ALL_PARTS
            assert len(contents_in(node, repository)) == 3

        for repository, refusal in ((revoked, UNAUTHORIZED), (blocked, response(451))):
            repository.refusals[ALICE] = refusal
            node.program.wait_until(lambda one=repository: not one.gets(node, "layer", ALICE), "passing the refusal on")
            api.purge(client(node), repository.image, all_nodes=False)
            assert contents_in(node, repository) == set()
        assert len(contents_in(node, other)) == 3

        for repository in (revoked, blocked, other):
            assert repository.parts_for(node, BOB) == ALL_PARTS
            repository.trouble = OUTAGE
        node.upgrade()  # A restart.
        assert [one.parts_for(node, ALICE) for one in (revoked, blocked, other)] == [
            set(),
            ALL_PARTS - {"layer"},
            ALL_PARTS,
        ]
