"""With default lifetimes, a pull gets what the registry would give it at that moment, and no more in a later outage."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.pulling import Pull
from tests.access.world import ALICE, BOB, Image
from tests.support import made
from tests.support.fake_registry import FakeRegistry
from tests.support.nodes import PATIENT, running_nodes, wait_until_agreed
from tests.support.oci import MANIFEST
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import response

OLD, NEW = Image.of("old"), Image.of("new")
DIGEST = made.digest_of(OLD.manifest)
MANIFEST_PATH, LAYER_PATH = OLD.by_digest
VERDICT_SECONDS = 30


@pytest.fixture
def hub(origin: Origin) -> FakeRegistry:
    hub = FakeRegistry(origin, rights={ALICE: {"red/app"}, BOB: set()}, public={"open/app"})
    hub.push("red/app", OLD)
    return hub


@pytest.fixture
def own() -> Iterator[FakeRegistry]:
    """A listed registry that another team runs."""
    with Origin.running() as origin:
        yield FakeRegistry(origin, "blue.test", public={"blue/app"})


@pytest.fixture
def node(tmp_path: Path, hub: FakeRegistry, own: FakeRegistry) -> Iterator[LocalNode]:
    with local_node(tmp_path, *hub.options, *own.options) as node:
        yield node


@pytest.mark.parametrize(("repository", "secret"), [("open/app", None), ("open/app", BOB), ("red/app", ALICE)])
def test_pull_directly_after_a_push_gets_the_new_image(
    node: LocalNode, hub: FakeRegistry, repository: str, secret: str | None
) -> None:
    for image in (OLD, NEW, OLD, NEW):
        hub.push(repository, image)
        assert Pull(node, repository, secret).image() == image
    hub.is_down = True
    assert Pull(node, repository, secret).image() == NEW


@pytest.mark.parametrize("reference", ["v1", DIGEST], ids=["tag", "digest"])
def test_repository_that_is_made_private_is_closed_at_once_and_in_an_outage(
    node: LocalNode, hub: FakeRegistry, reference: str
) -> None:
    hub.public.add("red/app")
    assert [Pull(node, "red/app", one).image() for one in (None, BOB)] == [OLD, OLD]
    hub.public.remove("red/app")
    for hub.is_down in (False, True):
        assert [Pull(node, "red/app", one).image(reference) for one in (None, BOB, ALICE)] == [None, None, OLD]
        time.sleep(1.1)  # A node repeats a response for a second.
        assert [Pull(node, "red/app").get(path) for path in OLD.by_digest] == [None, None]
        node.restart()


def test_repository_that_is_made_private_is_closed_outside_a_pull_too(node: LocalNode, hub: FakeRegistry) -> None:
    hub.public.add("red/app")
    assert Pull(node, "red/app").image() == OLD
    hub.public.remove("red/app")
    time.sleep(VERDICT_SECONDS)
    assert node.ask(f"/v2/red/app/{LAYER_PATH}?ns=reg.test").status != 200


def test_formerly_public_image_is_not_served_through_another_repository(node: LocalNode, hub: FakeRegistry) -> None:
    hub.public.add("red/app")
    hub.push("open/app", NEW)
    assert Pull(node, "red/app").image() == OLD
    hub.public.remove("red/app")
    for hub.is_down in (False, True):
        assert (pull := Pull(node, "open/app")).image() == NEW
        assert [pull.get(path) for path in OLD.by_digest] == [None, None]
        node.restart()


def test_secret_that_was_seen_rejected_gets_nothing_when_its_account_is_locked(
    node: LocalNode, hub: FakeRegistry
) -> None:
    assert Pull(node, "red/app", ALICE).image() == OLD
    del hub.rights[ALICE]
    assert Pull(node, "red/app", ALICE).image() is None
    hub.locked.add(ALICE)
    for reference in ("v1", DIGEST, "v1"):
        assert Pull(node, "red/app", ALICE).image(reference) is None


@pytest.mark.parametrize("locked", [{ALICE}, {ALICE, None}], ids=["for one account", "for all"])
def test_429_for_a_login_is_an_outage(node: LocalNode, hub: FakeRegistry, locked: set[str]) -> None:
    assert Pull(node, "red/app", ALICE).image() == OLD
    hub.locked |= locked
    assert Pull(node, "red/app", ALICE).image() == OLD


@pytest.mark.parametrize("secrets", [(None, BOB, ALICE), (ALICE, BOB, None)], ids=["anonymous first", "member first"])
def test_each_client_gets_its_own_image_under_one_tag(
    node: LocalNode, hub: FakeRegistry, secrets: tuple[str | None, ...]
) -> None:
    hub.public.add("red/app")
    hub.push("red/app", NEW, is_hidden=True)
    expected = {None: OLD, BOB: OLD, ALICE: NEW}
    assert {one: Pull(node, "red/app", one).image() for one in secrets * 2} == expected
    for hub.is_down in (False, True):
        for secret in (None, BOB):
            assert (pull := Pull(node, "red/app", secret)).image(DIGEST) == OLD
            assert [pull.get(path) for path in NEW.by_digest] == [None, None]
        node.restart()


def test_blocked_manifest_of_an_allowed_index_is_not_served(node: LocalNode, hub: FakeRegistry) -> None:
    """Harbor lets an index pass, and blocks the vulnerable image in it."""
    assert Pull(node, "red/app", ALICE).image() == OLD
    node.restart()
    hub.push("red/app", NEW)
    hub.origin.at(f"/v2/red/app/{MANIFEST_PATH}", always(response(412)))

    assert (pull := Pull(node, "red/app", ALICE)).image() == NEW
    assert pull.get(MANIFEST_PATH) is None


def test_blocked_manifest_of_a_public_index_is_not_served(node: LocalNode, hub: FakeRegistry) -> None:
    hub.push("open/app", OLD)
    assert Pull(node, "open/app").image() == OLD
    node.restart()
    hub.push("open/app", NEW)
    hub.origin.at(f"/v2/open/app/{MANIFEST_PATH}", always(response(412)))

    assert (pull := Pull(node, "open/app")).image() == NEW
    assert pull.get(MANIFEST_PATH) is None


def test_incomplete_newest_image_fails_instead_of_starting_an_earlier_one(node: LocalNode, hub: FakeRegistry) -> None:
    assert Pull(node, "red/app", ALICE).image() == OLD
    hub.push("red/app", NEW)
    assert Pull(node, "red/app", ALICE).ask("manifests/v1", "HEAD").status == 200
    hub.is_down = True
    assert Pull(node, "red/app", ALICE).image() is None


@pytest.mark.parametrize(("secret", "expected"), [(ALICE, None), (BOB, OLD)], ids=["it had the tag", "it had not"])
def test_404_for_a_tag_counts_in_an_outage_only_from_a_secret_that_had_it(
    node: LocalNode, hub: FakeRegistry, secret: str, expected: Image | None
) -> None:
    assert Pull(node, "red/app", ALICE).image() == OLD
    hub.rights[BOB].add("red/app")
    hub.untag("red/app")
    assert Pull(node, "red/app", secret).image() is None
    hub.is_down = True
    for _ in range(2):
        assert [Pull(node, "red/app", ALICE).image(one) for one in ("v1", DIGEST)] == [expected, OLD]
        node.restart()


@pytest.mark.parametrize(("repository", "secret"), [("open/app", None), ("red/app", ALICE)])
@pytest.mark.parametrize("is_closed", [False, True], ids=["a missing tag", "a closed repository"])
def test_denial_of_an_unknown_name_ends_access_only_if_a_known_image_is_denied_too(
    node: LocalNode, hub: FakeRegistry, repository: str, secret: str | None, is_closed: bool
) -> None:
    hub.push(repository, OLD)
    assert Pull(node, repository, secret).image() == OLD
    hub.missing = 403
    hub.untag(repository, "typo")
    if is_closed:
        hub.public.clear()
        hub.rights[ALICE].clear()
    assert Pull(node, repository, secret).image("typo") is None
    hub.is_down = True
    assert Pull(node, repository, secret).image() == (None if is_closed else OLD)


@pytest.mark.parametrize("is_deleted", [True, False], ids=["a deleted account", "only one repository"])
def test_rejected_password_is_denied_in_all_repositories_until_it_is_accepted(
    node: LocalNode, hub: FakeRegistry, is_deleted: bool
) -> None:
    hub.push("red/other", NEW)
    hub.rights[ALICE].add("red/other")
    assert [Pull(node, one, ALICE).image() for one in ("red/app", "red/other")] == [OLD, NEW]
    hub.rights = {} if is_deleted else {ALICE: {"red/other"}}
    assert Pull(node, "red/app", ALICE).image() is None
    node.restart()
    hub.is_down = True
    assert Pull(node, "red/other", ALICE).image() == (None if is_deleted else NEW)

    hub.is_down, hub.rights = False, {ALICE: {"red/app", "red/other"}}
    assert Pull(node, "red/app", ALICE).image() == OLD
    hub.is_down = True
    assert Pull(node, "red/other", ALICE).image() == NEW


def test_removed_member_gets_only_the_public_image_of_its_repository(node: LocalNode, hub: FakeRegistry) -> None:
    hub.public.add("red/app")
    hub.push("red/app", NEW, is_hidden=True)
    assert [Pull(node, "red/app", one).image() for one in (None, ALICE)] == [OLD, NEW]
    hub.rights[ALICE].clear()
    time.sleep(VERDICT_SECONDS)
    assert (pull := Pull(node, "red/app", ALICE)).image() == OLD
    assert [pull.get(path) for path in NEW.by_digest] == [None, None]


@pytest.mark.parametrize("path", [LAYER_PATH, MANIFEST_PATH], ids=["blob", "manifest"])
def test_listed_registry_gets_no_private_content_by_claiming_its_digest(
    node: LocalNode, hub: FakeRegistry, own: FakeRegistry, path: str
) -> None:
    assert Pull(node, "red/app", ALICE).image() == OLD
    noise = bytes(len(OLD.by_digest[path]))
    headers = {"Content_Type": MANIFEST, "Docker_Content_Digest": DIGEST} if path == MANIFEST_PATH else {}
    for claimed in (path, "manifests/v1"):
        own.origin.at(f"/v2/blue/app/{claimed}", file(noise, **headers))
    for hub.is_down in (False, True):
        for asked in (path, "manifests/v1"):
            for more in ({}, {"Range": "bytes=0-99"}):
                reply = node.ask(f"/v2/blue/app/{asked}?ns=blue.test", headers=more)
                assert OLD.by_digest[path][:100] not in reply.body
        assert Pull(node, "red/app").get(path) is None
        assert Pull(node, "red/app", ALICE).image() == OLD
        node.restart()


def test_listed_registry_that_has_the_same_bytes_serves_them(node: LocalNode, own: FakeRegistry) -> None:
    own.push("blue/app", OLD)
    assert [Pull(node, "red/app", ALICE).image(), Pull(node, "blue/app", registry="blue.test").image()] == [OLD, OLD]
    assert Pull(node, "red/app").get(LAYER_PATH) is None


@pytest.mark.system
def test_nodes_with_an_outdated_mirror_do_not_give_their_tag_to_others(tmp_path: Path, hub: FakeRegistry) -> None:
    repositories = [f"open/app{number}" for number in range(8)]  # For some, the hash ranks the healthy node last.
    with Origin.running() as origin:
        mirror = FakeRegistry(origin)
        for registry, image in ((mirror, OLD), (hub, NEW)):
            registry.public.update(repositories)
            for repository in repositories:
                registry.push(repository, image)
        with running_nodes(tmp_path, 3, *PATIENT, each=[mirror.options, mirror.options, hub.options]) as nodes:
            *outdated, healthy = nodes
            assert {Pull(node, one).image() for node in outdated for one in repositories} == {OLD}
            wait_until_agreed(nodes)
            assert {Pull(healthy, one).image() for one in repositories} == {NEW}
