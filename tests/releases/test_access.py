"""After an upgrade, an outage opens what the release would have opened, and nothing else.

docs/spec/access.md has the rules. Most tests first check the release itself against them, in the same outage.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.access.world import basic
from tests.keep.lists import QUICK, goals, peerd, wait, write_list
from tests.releases.nodes import THIS_TREE, running_releases, wait_until_joined
from tests.releases.upstream import ALICE, ALL_PARTS, BOB, NOT_FOUND, OUTAGE, UNAUTHORIZED, Repository
from tests.support.made import content
from tests.support.nodes import Node, end_node
from tests.support.oci import CONFIG, descriptor, document
from tests.support.origin import Origin, always, file
from tests.support.releases import RELEASES
from tests.upstream.conversation import response
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

WITH_RECORDS = RELEASES["0.8.0"]
"""The last release whose records of access need a migration."""

ALWAYS_ASK = ("--tag-ttl", "0", "--consent-ttl", "0")
FOREIGN_LAYER = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip"

# Upstream's answer to a password for the layer, and the parts that the password still opens in an outage.
REFUSALS = {
    "401": (UNAUTHORIZED, set()),
    "403": (response(403), set()),
    "404": (NOT_FOUND, ALL_PARTS - {"layer"}),
    "451": (response(451), ALL_PARTS - {"layer"}),
    "login-page": (response(200, b"<html>Log in</html>", Content_Type="text/html"), ALL_PARTS - {"layer"}),
}


def options_for(origin: Origin) -> list[str]:
    return ["--registry", f"reg.test={origin.url}", *ALWAYS_ASK]


def log_in(folder: Path, password: str) -> list[str]:
    """Give a node a password for the registry. Returns the option that names the file."""
    folder.mkdir(exist_ok=True)
    return ["--registry-auth", str(write_auths(folder, {"reg.test": {"username": "node", "password": password}}))]


def wait_until_refused(node: Node, gets: Callable[[], bool]) -> None:
    """A node repeats a response for a second without asking upstream."""
    node.program.wait_until(lambda: not gets(), "passing the refusal on")


def test_grants_stay_with_their_clients(tmp_path: Path, origin: Origin) -> None:
    public, private = Repository(origin, "public"), Repository(origin, "private", {ALICE, BOB})
    data = content("file", 5000)
    signed, closed = (f"/blobs/{origin.at(path, file(data, ETag='1'))}" for path in ("/signed", "/closed"))
    with running_releases(tmp_path, [WITH_RECORDS], *options_for(origin)) as (node,):

        def check() -> None:
            assert public.parts_for(node) == private.parts_for(node, ALICE) == ALL_PARTS
            assert private.parts_for(node) == private.parts_for(node, BOB) == set()
            assert node.ask(f"{signed}?sv=1&sig=right").body == data
            assert 200 not in {node.ask(target).status for target in (signed, f"{signed}?sv=1&sig=forged", closed)}

        assert public.parts_for(node) == private.parts_for(node, ALICE) == ALL_PARTS
        assert node.ask(f"{signed}?sv=1&sig=right").body == node.ask(closed).body == data
        origin.at("/closed", always(response(403)))
        wait_until_refused(node, lambda: node.ask(closed).status == 200)
        for path in origin.paths:
            origin.at(path, always(OUTAGE))
        check()

        node.upgrade()

        check()


def test_each_refusal_keeps_its_reach(tmp_path: Path, origin: Origin) -> None:
    repositories = {name: Repository(origin, name, {ALICE, BOB}) for name in (*REFUSALS, "accepted-again")}
    expected = {name: parts for name, (_, parts) in REFUSALS.items()} | {"accepted-again": ALL_PARTS}
    with running_releases(tmp_path, [WITH_RECORDS], *options_for(origin)) as (node,):

        def check() -> None:
            assert {name: one.parts_for(node, ALICE) for name, one in repositories.items()} == expected
            assert all(one.parts_for(node, BOB) == ALL_PARTS for one in repositories.values())

        for name, repository in repositories.items():
            assert repository.parts_for(node, ALICE) == repository.parts_for(node, BOB) == ALL_PARTS
            repository.refusals[ALICE] = REFUSALS[name][0] if name in REFUSALS else UNAUTHORIZED
        for repository in repositories.values():
            wait_until_refused(node, lambda one=repository: one.gets(node, "layer", ALICE))
        again = repositories["accepted-again"]
        again.refusals.clear()
        node.program.wait_until(lambda: again.gets(node, "layer", ALICE), "accepting the password again")
        for repository in repositories.values():
            repository.trouble = OUTAGE
        check()

        node.upgrade()

        check()


def test_closed_file_stays_closed_if_that_record_was_lost(tmp_path: Path, origin: Origin) -> None:
    target = f"/blobs/{origin.at('/file', file(b'public at first', ETag='1'))}"
    with running_releases(tmp_path, [WITH_RECORDS], *ALWAYS_ASK) as (node,):
        records = node.cache_dir / "v2/consent"
        assert node.ask(target).status == 200
        shutil.copytree(records, tmp_path / "before")
        origin.at("/file", always(response(403)))
        wait_until_refused(node, lambda: node.ask(target).status == 200)
        end_node(node)
        shutil.rmtree(records)
        (tmp_path / "before").rename(records)
        origin.at("/file", always(OUTAGE))

        node.upgrade()

        assert node.ask(target).status == 502


def test_own_access_and_own_refusal_outlast_a_new_password(tmp_path: Path, origin: Origin) -> None:
    granted, refused = (Repository(origin, name, {basic("node", "monday")}) for name in ("granted", "refused"))
    with running_releases(tmp_path, [WITH_RECORDS], *options_for(origin), *log_in(tmp_path, "monday")) as (node,):
        assert granted.parts_for(node) == refused.parts_for(node) == ALL_PARTS
        refused.allow(set())
        wait_until_refused(node, lambda: refused.gets(node, "layer"))
        granted.trouble = refused.trouble = OUTAGE
        log_in(tmp_path, "tuesday")

        node.upgrade()

        assert (granted.parts_for(node), refused.parts_for(node)) == (ALL_PARTS, set())


def test_deletion_ends_a_401_but_no_refusal_by_404(tmp_path: Path, origin: Origin) -> None:
    """The keeper has another password, with which it shows that the 404 was a refusal."""
    revoked = basic("node", "revoked")
    readers = {revoked, basic("node", "valid")}
    hidden, plain = (Repository(origin, name, readers) for name in ("hidden", "plain"))
    entries = [{"image": one.image, "node-selector": {"holds": "yes"}} for one in (hidden, plain)]
    options = [*write_list(tmp_path / "peerd.yaml", entries), *QUICK, *options_for(origin)]
    each = [log_in(tmp_path / "revoked", "revoked"), [*log_in(tmp_path / "valid", "valid"), "--node-label=holds=yes"]]
    with running_releases(tmp_path, [WITH_RECORDS, THIS_TREE], *options, each=each) as (node, keeper):
        wait(node, hidden.image, plain.image)
        for repository, refusal in ((hidden, NOT_FOUND), (plain, UNAUTHORIZED)):
            assert repository.parts_for(node) == ALL_PARTS
            repository.refusals[revoked] = refusal
            wait_until_refused(node, lambda one=repository: one.gets(node, "manifest"))

        node.upgrade()
        wait_until_joined([node, keeper])
        for repository in (hidden, plain):
            repository.refusals = dict.fromkeys(readers, NOT_FOUND)
        node.program.wait_until(lambda: all(one["only_in_cluster"] for one in goals(keeper).values()), "deleted")

        node.program.wait_until(lambda: plain.parts_for(node) == ALL_PARTS, "serving the deleted image")
        assert hidden.parts_for(node) == set()


def test_image_that_was_kept_without_upstream_stays_closed(tmp_path: Path, origin: Origin) -> None:
    """Upstream has given it to a client, but never to the node's own password, which all clients could use."""
    private, config = Repository(origin, "private", {ALICE}), tmp_path / "peerd.yaml"
    options = [*write_list(config, []), *QUICK, *options_for(origin), *log_in(tmp_path, "never accepted")]
    with running_releases(tmp_path, [WITH_RECORDS], *options) as (node,):
        assert private.parts_for(node, ALICE) == ALL_PARTS
        private.trouble = OUTAGE
        write_list(config, [private.image])
        node.wait_for_metric("peerd_kept_bytes", private.size)
        assert (private.parts_for(node, ALICE), private.parts_for(node)) == (ALL_PARTS, set())

        node.upgrade()

        wait(node, private.image)
        assert (private.parts_for(node, ALICE), private.parts_for(node)) == (ALL_PARTS, set())


def test_forged_confirmation_counts_only_until_the_registry_can_be_asked(tmp_path: Path, origin: Origin) -> None:
    """0.7.0 makes a private layer public, if a manifest pairs its digest with the URL of a file of the same size."""
    private, config = Repository(origin, "private", {ALICE}), b"{}"
    url = origin.at("/file", file(bytes(len(private.layer)), ETag='"1"'))
    layers = [{**descriptor(FOREIGN_LAYER, private.layer), "urls": [url]}]
    origin.manifest("team/app", document(config=descriptor(CONFIG, config), layers=layers), "1")
    origin.blob(config)
    path = origin.blob(private.layer, always(NOT_FOUND))
    with running_releases(tmp_path, [RELEASES["0.7.0"]], "--registry", f"reg.test={origin.url}") as (node,):

        def leaks(failure: bytes | None = None) -> tuple[bool, bool]:
            """Whether a client without a password gets the layer from its repository, and from the forger's."""
            private.trouble = failure
            origin.at(path, always(failure or NOT_FOUND))
            return private.gets(node, "layer"), node.ask(f"{path}?ns=reg.test").body == private.layer

        assert private.parts_for(node, ALICE) == ALL_PARTS
        peerd(node, "preheat", "reg.test/team/app:1")
        assert leaks() == (True, True)

        node.upgrade()

        assert leaks(OUTAGE) == (False, True)
        node.program.wait_until(lambda: leaks() == (False, False), "asking the registry")
        assert leaks(OUTAGE) == (False, False)
        node.upgrade()
        assert leaks(OUTAGE) == (False, False)
        assert private.gets(node, "layer", ALICE)
