"""The authorizer's decisions about content with a digest."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from app.access.checks.fallbacks import PUBLIC_SECONDS
from app.access.records.principals import PrincipalNames
from app.access.request import ContentVersion
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.facts import PASSWORDS_MAX, PRINCIPALS_MAX
from app.access.rules.policy import Mode
from app.content.key import ContentKey
from app.content.requester import Requester
from app.errors import ContentUnknown, Unobtainable, UpstreamDenied, UpstreamDown, UpstreamUnavailable
from app.resolver.fingerprints import Fingerprints
from app.upstream.auth.token import THIS_PROCESS
from tests.access.authorizers import (
    ALICE,
    BOB,
    LAYER,
    MANIFEST,
    OTHER_MANIFEST,
    SIZE,
    TTL_SECONDS,
    Authorizers,
    Finder,
    subject,
)
from tests.support.trees import files_in
from tests.upstream.registry import basic

OWN_HOST = "own.test"


@pytest.mark.parametrize("mode", [Mode.AUTO, Mode.UPSTREAM])
async def test_consent_expires(authorizers: Authorizers, mode: Mode) -> None:
    node, authorizers.registry.sizes = authorizers.node(mode), {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)
    authorizers.registry.sizes, authorizers.registry.asked = {}, []
    authorizers.now += TTL_SECONDS - 1
    assert (await node.admits(LAYER, ALICE), authorizers.registry.asked) == (True, [])
    authorizers.now += 1
    assert not await node.admits(LAYER, ALICE)


@pytest.mark.parametrize("mode", [Mode.AUTO, Mode.UPSTREAM])
async def test_consent_is_for_one_credential_and_one_digest(authorizers: Authorizers, mode: Mode) -> None:
    node, authorizers.registry.sizes = authorizers.node(mode), {ALICE: SIZE}
    assert [await node.admits(LAYER, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]
    authorizers.registry.sizes = {}
    assert not await node.admits(MANIFEST, ALICE)


async def test_pull_asks_once_however_fresh_its_verdict_is(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    assert await node.pulls(ALICE)
    authorizers.registry.asked = []
    assert (await node.pulls(ALICE), authorizers.registry.asked) == (True, [ALICE])
    authorizers.registry.sizes = {}
    assert [await node.pulls(ALICE), await node.admits(LAYER, ALICE)] == [False, False]


async def test_pull_reuses_a_verdict_if_the_operator_has_set_its_lifetime(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(checks_each_pull=False), {ALICE: SIZE}
    assert await node.pulls(ALICE)
    authorizers.registry.asked = []
    assert (await node.pulls(ALICE), authorizers.registry.asked) == (True, [])


@pytest.mark.parametrize("client", [ANONYMOUS, ALICE], ids=["public", "private"])
async def test_layer_costs_the_cluster_one_request(authorizers: Authorizers, client: Identity) -> None:
    first, second, authorizers.registry.sizes = authorizers.node(), authorizers.node(), {client: SIZE}
    assert await first.pulls(client)
    await first.restart()
    authorizers.now += 100 * TTL_SECONDS
    authorizers.registry.asked = []
    assert [await first.pulls(client), await second.pulls(client)] == [True, True]
    assert authorizers.registry.asked.count(client) == 2


async def test_public_content_of_another_repository_needs_a_response_of_this_one(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ANONYMOUS: SIZE}
    assert await node.pulls(repository="other/app")
    authorizers.registry.lacks = {LAYER}
    for _ in ("normally", "in an outage"):
        assert [await node.admits(MANIFEST), await node.admits(LAYER)] == [True, False]
        authorizers.begin_outage()


async def test_account_that_has_pulled_a_public_image_gets_no_private_one(authorizers: Authorizers) -> None:
    """Any account may read a public repository."""
    node = authorizers.node()
    authorizers.accept(ANONYMOUS, BOB)
    assert await node.pulls(BOB)
    authorizers.accept(ALICE)
    assert await node.admits(OTHER_MANIFEST, ALICE)
    authorizers.begin_outage()
    assert [await node.admits(OTHER_MANIFEST, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]


async def test_registry_may_refuse_one_manifest_of_a_repository(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    assert await node.pulls(ALICE)
    authorizers.registry.failure = UpstreamDenied("it has vulnerabilities", status=412)
    assert not await node.pulls(ALICE)
    authorizers.registry.failure = None
    assert await node.admits(OTHER_MANIFEST, ALICE)
    authorizers.begin_outage()
    assert [await node.admits(one, ALICE) for one in (MANIFEST, OTHER_MANIFEST)] == [False, True]


async def test_host_that_no_option_names_makes_a_digest_public_only_at_itself(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = authorizers.node(), authorizers.node(), {ANONYMOUS: SIZE}
    assert await first.admits(LAYER, host=OWN_HOST)
    authorizers.registry.sizes = {ALICE: SIZE}
    assert [await first.admits(LAYER), await second.admits(LAYER)] == [False, False]
    assert await first.admits(LAYER, host=OWN_HOST)


async def test_login_page_with_another_size_is_no_consent(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ANONYMOUS: 300, BOB: 300, ALICE: SIZE}
    for _ in ("normally", "in an outage"):
        assert [await node.admits(LAYER, one) for one in (ANONYMOUS, BOB, ALICE)] == [False, False, True]
        authorizers.begin_outage()


async def test_new_permission_works_at_once(authorizers: Authorizers) -> None:
    node = authorizers.node()
    assert not await node.admits(LAYER, ALICE)
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)


async def test_private_repository_is_not_asked_anonymously_again(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    assert [await node.admits(MANIFEST, ALICE), await node.admits(LAYER, ALICE)] == [True, True]
    assert authorizers.registry.asked == [ANONYMOUS, ALICE, ALICE]


async def test_response_for_a_blob_opens_nothing_else_of_its_repository(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE, BOB: SIZE}
    assert [await node.pulls(ALICE), await node.admits(LAYER, BOB)] == [True, True]
    authorizers.begin_outage()
    assert [await node.admits(one, BOB) for one in (LAYER, MANIFEST)] == [True, False]


async def test_only_accepted_credentials_work_in_an_outage_on_any_node(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = (
        authorizers.node(),
        authorizers.node(),
        {ALICE: SIZE, BOB: SIZE},
    )
    assert await first.admits(LAYER, ALICE)
    await first.restart()
    authorizers.begin_outage()
    for node in (first, second):
        assert [await node.admits(LAYER, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]
        assert not await node.admits(LAYER, ALICE, host=OWN_HOST)


async def test_only_accepted_credentials_may_read_a_version_without_upstream(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)
    authorizers.begin_outage()
    version = ContentVersion(ContentKey.of_digest(LAYER), None)
    may_read = node.authorizer.fallbacks.may_read
    assert [await may_read(subject(LAYER, one), one, version) for one in (ALICE, BOB, ANONYMOUS)] == [
        True,
        False,
        False,
    ]


async def test_refused_credential_stays_refused_in_an_outage(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)
    authorizers.registry.sizes = {}
    authorizers.now += TTL_SECONDS
    assert not await node.admits(LAYER, ALICE)
    await node.restart()
    authorizers.begin_outage()
    assert not await node.admits(LAYER, ALICE)


async def test_denial_outweighs_the_grants_of_other_nodes_and_is_not_undone_by_them(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = (
        authorizers.node(),
        authorizers.node(),
        {ALICE: SIZE, BOB: SIZE},
    )
    assert [await first.admits(LAYER, one) for one in (ALICE, BOB)] == [True, True]
    del authorizers.registry.sizes[BOB]
    assert not await second.admits(MANIFEST, BOB)
    await second.restart()
    authorizers.begin_outage()
    assert [await second.admits(LAYER, one) for one in (ALICE, BOB)] == [True, False]


async def test_consent_is_recorded_although_the_first_download_has_failed(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    with patch.object(Finder, "find", side_effect=Unobtainable("no source has it")):
        assert not await node.admits(LAYER, ALICE)
    assert await node.admits(LAYER, ALICE)
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


async def test_request_with_a_fresh_verdict_writes_nothing(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    assert await node.pulls(ALICE)
    written = files_in(node.cache.layout.facts)
    authorizers.now += TTL_SECONDS / 2
    assert await node.admits(LAYER, ALICE)
    assert files_in(node.cache.layout.facts) == written


async def test_refused_grant_is_not_reported_to_other_nodes(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = authorizers.node(), authorizers.node(), {ALICE: SIZE}
    assert await first.admits(LAYER, ALICE)
    authorizers.registry.sizes = {}
    assert not await first.admits(MANIFEST, ALICE)
    authorizers.begin_outage()
    assert not await second.admits(LAYER, ALICE)


async def test_404_closes_only_what_was_requested(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = authorizers.node(), {ALICE: SIZE}
    assert [await node.admits(one, ALICE) for one in (MANIFEST, LAYER)] == [True, True]
    authorizers.now += TTL_SECONDS
    authorizers.registry.failure = ContentUnknown("404")
    assert not await node.admits(MANIFEST, ALICE)
    await node.restart()
    authorizers.begin_outage()
    assert [await node.admits(one, ALICE) for one in (MANIFEST, LAYER)] == [False, True]


async def test_credential_of_a_node_counts_only_on_that_node(authorizers: Authorizers) -> None:
    first, second = authorizers.node(), authorizers.node()
    first.credential = Identity("Basic node", is_node=True)
    authorizers.registry.sizes = {first.credential: SIZE}
    for _ in ("normally", "in an outage"):
        assert [await first.admits(LAYER), await second.admits(LAYER)] == [True, False]
        authorizers.begin_outage()


async def test_access_of_a_node_outlasts_its_passwords_and_reaches_no_other_node(authorizers: Authorizers) -> None:
    first, second = authorizers.node(), authorizers.node()
    first.credential, second.credential = _of_node("monday"), _of_node("other team")
    authorizers.registry.sizes = {first.credential: SIZE}
    assert await first.admits(LAYER)
    await first.restart()
    first.credential = _of_node("tuesday")
    authorizers.begin_outage()
    assert [await first.admits(LAYER), await second.admits(LAYER)] == [True, False]
    second.credential = first.credential
    assert await second.admits(LAYER)


async def test_node_without_its_entry_loses_its_access(authorizers: Authorizers) -> None:
    node = authorizers.node()
    node.credential = _of_node("monday")
    authorizers.registry.sizes = {node.credential: SIZE}
    assert await node.admits(LAYER)
    node.credential = Identity(THIS_PROCESS, is_node=True, is_for_other_hosts=True)
    authorizers.begin_outage()
    assert not await node.admits(LAYER)


async def test_new_password_does_not_end_the_denial_of_a_node(authorizers: Authorizers) -> None:
    node = authorizers.node()
    node.credential = _of_node("monday")
    authorizers.registry.sizes = {node.credential: SIZE}
    assert await node.admits(LAYER)
    authorizers.registry.sizes = {}
    assert not await node.admits(MANIFEST)
    node.credential = _of_node("tuesday")
    authorizers.begin_outage()
    assert not await node.admits(LAYER)


async def test_tokens_push_out_only_each_other(authorizers: Authorizers) -> None:
    node, secret = authorizers.node(), Identity(basic("team"))
    tokens = [Identity(f"Bearer {number}") for number in range(PRINCIPALS_MAX + 1)]
    authorizers.accept(secret, *tokens)
    for identity in (secret, *tokens):
        assert await node.admits(LAYER, identity)
    await node.restart()
    authorizers.begin_outage()
    assert [await node.admits(LAYER, one) for one in (secret, tokens[0], tokens[-1])] == [True, False, True]


async def test_passwords_of_a_cloud_push_out_only_each_other(authorizers: Authorizers) -> None:
    node, secret = authorizers.node(), Identity(basic("team"))
    in_use, *of_cloud = [Identity(basic("AWS", str(number))) for number in range(PASSWORDS_MAX + 2)]
    authorizers.accept(secret, in_use, *of_cloud)
    assert await node.pulls(secret)
    for identity in of_cloud:
        authorizers.now += 3600
        assert [await node.pulls(one) for one in (in_use, identity)] == [True, True]
    await node.restart()
    authorizers.begin_outage()
    assert [await node.pulls(one) for one in (secret, in_use, of_cloud[0], of_cloud[-1])] == [True, True, False, True]


async def test_tokens_do_not_push_out_the_password_of_the_nodes(authorizers: Authorizers) -> None:
    first, other = (authorizers.node(credential=_of_node("shared")) for _ in range(2))
    tokens = [Identity(f"Bearer {number}") for number in range(PRINCIPALS_MAX + 1)]
    authorizers.accept(_of_node("shared"), *tokens)
    assert await first.pulls()
    for token in tokens:
        assert await first.pulls(token)
    authorizers.begin_outage()
    assert await other.pulls()


async def test_tokens_of_pods_push_out_no_password_and_no_anonymous_pod(authorizers: Authorizers) -> None:
    node, secret = authorizers.node(), Identity(basic("team"))
    local = subject(LAYER)
    of_pod = replace(local, location=replace(local.location, requester=Requester.POD))
    version = ContentVersion(ContentKey.of_digest(LAYER), None)
    tokens = [Identity(f"Bearer {number}") for number in range(PRINCIPALS_MAX + 1)]
    asked = [(local, secret), *((of_pod, one) for one in (ANONYMOUS, *tokens))]
    for date, (request, identity) in enumerate(asked, 1):
        await node.facts.record_allowed(request, identity, version, date)
    may_read = [await node.authorizer.fallbacks.may_read(*one, version) for one in (*asked[:3], asked[-1])]
    assert may_read == [True, True, False, True]


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_password_does_not_wait_for_the_fingerprints_of_pods(*, is_accepted: bool) -> None:
    names, local = PrincipalNames(Fingerprints()), subject(LAYER)
    of_pod = replace(local, location=replace(local.location, requester=Requester.POD))
    with patch("app.resolver.fingerprints.ITERATIONS", 1):
        tokens = (Identity(f"Bearer {number}") for number in range(200))
        pods = [asyncio.create_task(names.of(of_pod, token, is_accepted=is_accepted)) for token in tokens]
        await asyncio.sleep(0)
        await names.of(local, ALICE, is_accepted=is_accepted)
        done = sum(one.done() for one in pods)
        await asyncio.gather(*pods)
    assert done < len(pods)


def _of_node(password: str) -> Identity:
    return Identity(f"Basic {password}", is_node=True)


async def test_strict_node_believes_no_other_and_serves_public_content_for_an_hour(authorizers: Authorizers) -> None:
    other, strict, authorizers.registry.sizes = (
        authorizers.node(),
        authorizers.node(Mode.UPSTREAM),
        {ANONYMOUS: SIZE},
    )
    assert [await other.admits(MANIFEST), await strict.admits(LAYER)] == [True, True]
    authorizers.now += TTL_SECONDS
    authorizers.registry.failure = UpstreamUnavailable("429")
    assert [await strict.admits(MANIFEST), await strict.admits(LAYER)] == [False, True]
    authorizers.now += PUBLIC_SECONDS
    assert not await strict.admits(LAYER)


@pytest.mark.parametrize("is_kept", [True, False])
async def test_blob_that_is_pushed_after_a_404_is_served_at_once(authorizers: Authorizers, is_kept: bool) -> None:
    node = authorizers.node()
    authorizers.keepers = [node] if is_kept else None
    authorizers.registry.failure = ContentUnknown("404")
    assert not await node.admits(LAYER)
    authorizers.registry.failure, authorizers.registry.sizes = None, {ANONYMOUS: SIZE}
    assert await node.admits(LAYER)


async def test_copy_needs_a_proof_that_its_repository_contains_it(authorizers: Authorizers) -> None:
    source, node, authorizers.registry.sizes = authorizers.node(), authorizers.node(), {ALICE: SIZE}
    assert not await node.may_copy(LAYER)
    assert await source.pulls(ALICE)
    assert [await node.may_copy(LAYER), await node.may_copy(LAYER, repository="other/app")] == [True, False]
    await source.stop()
    await node.restart()
    authorizers.begin_outage()
    assert await node.may_copy(LAYER)
    assert [await node.admits(LAYER, one) for one in (ANONYMOUS, ALICE)] == [False, False]


async def test_copy_of_public_content_stays_public_without_its_source(authorizers: Authorizers) -> None:
    source, node, authorizers.registry.sizes = authorizers.node(), authorizers.node(), {ANONYMOUS: SIZE}
    assert await source.pulls()
    assert await node.may_copy(LAYER)
    await source.stop()
    authorizers.begin_outage()
    assert await node.admits(LAYER)


async def test_failed_check_of_a_public_layer_is_not_repeated(authorizers: Authorizers) -> None:
    node, registry = authorizers.node(), authorizers.registry
    registry.sizes = {ANONYMOUS: SIZE}
    assert await node.admits(MANIFEST)
    registry.failure = UpstreamDown("503")
    registry.asked.clear()
    assert not await node.admits(LAYER)
    assert registry.asked == [ANONYMOUS]
