"""How consent ends: revoked signatures and passwords, and unreachable upstreams."""

from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.access.private_upstreams import SignedStore, headers_of, set_access
from tests.support import made
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes, wait_until_agreed
from tests.support.registry import AUTHORIZATION, Registry

pytestmark = pytest.mark.system

NewFolder = Callable[[], Path]


@pytest.fixture(scope="module")
def options(private: Registry, registry: Registry) -> list[str]:
    return [
        *("--consent", "upstream"),
        *("--registry", f"private.test={private.url}"),
        *("--registry", f"public.test={registry.url}"),
    ]


@pytest.fixture(scope="module")
def node(new_folder: NewFolder, options: list[str]) -> Iterator[Node]:
    """A node that remembers consent for five minutes."""
    with running_alone(new_folder(), *options) as node:
        yield node


@pytest.fixture(scope="module")
def forgetful_node(new_folder: NewFolder, options: list[str]) -> Iterator[Node]:
    """A node that remembers consent for one second."""
    with running_alone(new_folder(), *options, "--consent-ttl", "1s") as node:
        yield node


def test_one_of_two_signatures_is_revoked(new_folder: NewFolder, options: list[str], signed_store: SignedStore) -> None:
    """URLs with both signatures share the cached bytes on two nodes, but each needs its own consent."""
    data = made.content("signed", 3_000_000)
    signed_store.put("disk", data)
    one, other = (signed_store.sign("disk", name) for name in ("one%2B", "other"))
    forged = signed_store.url("disk", "forged")
    with running_nodes(new_folder(), 2, *options, "--consent-ttl", "2s", *PATIENT) as nodes:
        assert nodes[0].ask(f"/blobs/{one}").body == data
        wait_until_agreed(nodes)
        for node in nodes:
            for url in (one, quote(other, safe="")):
                reply = node.ask(f"/blobs/{url}", headers={"Range": "bytes=1000-1999"})
                assert (reply.status, reply.body) == (206, data[1000:2000])
            assert node.ask(f"/blobs/{forged}").status == 403
        signed_store.revoke("one%2B")
        for node in nodes:
            node.program.wait_until(
                lambda node=node: node.ask(f"/blobs/{one}").status == 403, "refusing the revoked signature"
            )
            assert node.ask(f"/blobs/{one}", headers={"Range": "bytes=0-0"}).status == 403
            assert node.ask(f"/blobs/{other}").body == data
    whole = sum(line.count for line in signed_store.store.log() if line.target.startswith("/disk") and line.count > 1)
    assert whole < len(data) + len(data) // 2, "the signatures share one copy"


def test_consent_is_remembered_per_signature(node: Node, signed_store: SignedStore) -> None:
    data = made.content("remembered", 10_000)
    signed_store.put("remembered", data)
    first, second = (signed_store.sign("remembered", name) for name in ("first", "second"))
    for _ in range(3):
        assert node.ask(f"/blobs/{first}").body == data
    asked = signed_store.asked(first)
    signed_store.revoke("first")
    for _ in range(3):
        assert node.ask(f"/blobs/{first}").body == data
        assert node.ask(f"/blobs/{second}").body == data
    assert signed_store.asked(first) == asked
    assert signed_store.asked(second) == 1
    bare = first.partition("?")[0]
    assert node.ask(f"/blobs/{bare}").status == 403


def test_removed_user_loses_access(forgetful_node: Node, private: Registry) -> None:
    data = made.content("until shut out", 100_000)
    digest = private.push_blob("team/app", data)
    target = f"/v2/team/app/blobs/{digest}?ns=private.test"
    colleague = headers_of("another user")
    assert forgetful_node.ask(target, headers=colleague).body == data
    set_access(private, colleague=False)
    try:
        forgetful_node.program.wait_until(
            lambda: forgetful_node.ask(target, headers=colleague).status == 404, "refusing the removed user"
        )
        assert forgetful_node.ask(target, headers=headers_of("a user")).body == data
    finally:
        set_access(private, colleague=True)
    # Refusals also expire.
    forgetful_node.program.wait_until(
        lambda: forgetful_node.ask(target, headers=colleague).status == 200, "accepting the user again"
    )


def test_consent_while_upstream_is_unreachable(
    node: Node, forgetful_node: Node, private: Registry, registry: Registry
) -> None:
    data = made.content("while away", 100_000)
    secret = f"/v2/team/app/blobs/{private.push_blob('team/app', data)}?ns=private.test"
    public = f"/v2/team/app/blobs/{registry.push_blob('team/app', data)}?ns=public.test"
    user = headers_of("a user")
    for one in (node, forgetful_node):
        assert one.ask(secret, headers=user).body == data
        assert one.ask(public).body == data
    with private.program.stopped(), registry.program.stopped():
        forgetful_node.program.wait_until(
            lambda: forgetful_node.ask(secret, headers=user).status == 404, "in need of consent again"
        )
        assert node.ask(secret, headers=user).body == data
        assert node.ask(secret, headers=headers_of("another user")).status == 404
        assert node.ask(secret).status == 404
        for one in (node, forgetful_node):
            assert one.ask(public).body == data
            assert one.ask(public, headers=headers_of("another user")).body == data
        url = f"/blobs/{private.url}{secret.partition('?')[0]}"
        assert node.ask(url, headers=user).status == 502


def test_credentials_are_not_written_to_disk_or_api(
    new_folder: NewFolder, options: list[str], private: Registry, signed_store: SignedStore
) -> None:
    folder = new_folder()
    signed_store.put("unwritten", b"x" * 1000)
    url = signed_store.sign("unwritten", "not-for-logs")
    credential = AUTHORIZATION.removeprefix("Basic ").encode()
    with running_alone(folder, *options, "--log-level", "debug") as node:
        digest = private.push_blob("team/app", made.content("unwritten", 1000))
        for client in ("a user", "no credential", "a user with a wrong password"):
            node.ask(f"/v2/team/app/blobs/{digest}?ns=private.test", headers=headers_of(client))
        assert node.ask(f"/blobs/{url}").status == 200
        seen = b"".join(node.ask(f"/api/v1/{what}").body for what in ("contents", "status", "transfers"))
    files = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert any(path.name == "node-1.log" for path in files)
    for written in (*files.values(), seen):
        assert credential not in written
        assert b"not-for-logs" not in written
