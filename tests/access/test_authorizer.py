"""The gate's decisions about content with a digest."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from app.access.background.dry_run import DryRun
from app.access.formats import GRANTS_MAX, PUBLIC, AccessRecord, record_id
from app.access.records.principals import PrincipalNames
from app.access.records.source import PUBLIC_SECONDS
from app.access.request import ContentVersion
from app.access.rules.decision import ANONYMOUS, Allowed, Denied, Identity
from app.access.rules.policy import POLICIES, Mode
from app.content.key import ContentKey
from app.content.requester import Requester
from app.errors import ContentUnknown, Unobtainable, UpstreamUnavailable
from app.response_date import ResponseDate
from tests.access.authorizers import ALICE, BOB, LAYER, MANIFEST, SIZE, TTL_SECONDS, Authorizers, subject
from tests.upstream.registry import basic

OWN_HOST = "own.test"


@pytest.mark.parametrize("mode", [Mode.AUTO, Mode.UPSTREAM])
async def test_consent_expires(authorizers: Authorizers, mode: Mode) -> None:
    node, authorizers.registry.sizes = await authorizers.node(mode), {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)
    authorizers.registry.sizes, authorizers.registry.asked = {}, []
    authorizers.now += TTL_SECONDS - 1
    assert (await node.admits(LAYER, ALICE), authorizers.registry.asked) == (True, [])
    authorizers.now += 1
    assert not await node.admits(LAYER, ALICE)


@pytest.mark.parametrize("mode", [Mode.AUTO, Mode.UPSTREAM])
async def test_consent_is_for_one_credential_and_one_digest(authorizers: Authorizers, mode: Mode) -> None:
    node, authorizers.registry.sizes = await authorizers.node(mode), {ALICE: SIZE}
    assert [await node.admits(LAYER, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]
    authorizers.registry.sizes = {}
    assert not await node.admits(MANIFEST, ALICE)


async def test_public_content_costs_the_cluster_one_request(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = await authorizers.node(), await authorizers.node(), {ANONYMOUS: SIZE}
    assert await first.admits(LAYER, ALICE)
    first.restart()
    authorizers.now += 100 * TTL_SECONDS
    assert [await first.admits(LAYER), await second.admits(LAYER, BOB)] == [True, True]
    assert authorizers.registry.asked == [ANONYMOUS]


async def test_host_that_no_option_names_makes_a_digest_public_only_at_itself(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = await authorizers.node(), await authorizers.node(), {ANONYMOUS: SIZE}
    assert await first.admits(LAYER, host=OWN_HOST)
    authorizers.registry.sizes = {ALICE: SIZE}
    assert [await first.admits(LAYER), await second.admits(LAYER)] == [False, False]
    assert await first.admits(LAYER, host=OWN_HOST)


async def test_login_page_with_another_size_is_no_consent(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = await authorizers.node(), {ANONYMOUS: 300, BOB: 300, ALICE: SIZE}
    for _ in ("normally", "in an outage"):
        assert [await node.admits(LAYER, one) for one in (ANONYMOUS, BOB, ALICE)] == [False, False, True]
        authorizers.begin_outage()


async def test_denial_is_repeated_briefly_without_a_request(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    assert not await node.admits(LAYER, ALICE)
    authorizers.registry.sizes, authorizers.registry.asked = {ALICE: SIZE}, []
    assert (await node.admits(LAYER, ALICE), authorizers.registry.asked) == (False, [])
    authorizers.now += POLICIES[Mode.AUTO].repeat_seconds
    assert await node.admits(LAYER, ALICE)


async def test_private_repository_is_not_asked_anonymously_again(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = await authorizers.node(), {ALICE: SIZE}
    assert [await node.admits(MANIFEST, ALICE), await node.admits(LAYER, ALICE)] == [True, True]
    assert authorizers.registry.asked == [ANONYMOUS, ALICE, ALICE]


async def test_public_layer_is_not_recorded_as_a_public_manifest_of_its_repository(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ANONYMOUS: SIZE}
    assert await node.admits(LAYER)
    assert not await node.cluster_records.is_public_in(subject(LAYER))


async def test_only_accepted_credentials_work_in_an_outage_on_any_node(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = (
        await authorizers.node(),
        await authorizers.node(),
        {ALICE: SIZE, BOB: SIZE},
    )
    assert await first.admits(LAYER, ALICE)
    first.restart()
    authorizers.begin_outage()
    for node in (first, second):
        assert [await node.admits(LAYER, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]
        assert not await node.admits(LAYER, ALICE, host=OWN_HOST)


async def test_only_accepted_credentials_may_read_a_version_without_upstream(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)
    authorizers.begin_outage()
    version = ContentVersion(ContentKey.of_digest(LAYER), None)
    may_read = node._authorizer.fallbacks.may_read
    assert [await may_read(subject(LAYER, one), one, version) for one in (ALICE, BOB, ANONYMOUS)] == [
        True,
        False,
        False,
    ]


async def test_refused_credential_stays_refused_in_an_outage(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = await authorizers.node(), {ALICE: SIZE}
    assert await node.admits(LAYER, ALICE)
    authorizers.registry.sizes = {}
    authorizers.now += TTL_SECONDS
    assert not await node.admits(LAYER, ALICE)
    node.restart()
    authorizers.begin_outage()
    assert not await node.admits(LAYER, ALICE)


async def test_denial_outweighs_the_grants_of_other_nodes_and_is_not_undone_by_them(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = (
        await authorizers.node(),
        await authorizers.node(),
        {ALICE: SIZE, BOB: SIZE},
    )
    assert [await first.admits(LAYER, one) for one in (ALICE, BOB)] == [True, True]
    del authorizers.registry.sizes[BOB]
    assert not await second.admits(MANIFEST, BOB)
    second.restart()
    authorizers.begin_outage()
    assert [await second.admits(LAYER, one) for one in (ALICE, BOB)] == [True, False]


async def test_consent_from_memory_is_recorded_if_the_first_request_failed(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = await authorizers.node(), {ALICE: SIZE}
    with patch("tests.access.authorizers._Blob.true_size", side_effect=Unobtainable("no source has it")):
        assert not await node.admits(LAYER, ALICE)
    assert await node.admits(LAYER, ALICE)
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


async def test_consent_from_memory_is_not_recorded_again_until_a_record_changes(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    key = ContentKey.of_digest(LAYER)
    for _ in range(2):
        assert await node.admits(LAYER, ALICE)
    recorded = node.records.get(key)
    with patch.object(node.records, "put") as put:
        assert await node.admits(LAYER, ALICE)
    put.assert_not_called()
    node.records.put(key, AccessRecord(is_private=True))
    assert await node.admits(LAYER, ALICE)
    assert node.records.get(key) == recorded


async def test_refused_grant_is_not_reported_to_other_nodes(authorizers: Authorizers) -> None:
    first, second, authorizers.registry.sizes = await authorizers.node(), await authorizers.node(), {ALICE: SIZE}
    assert await first.admits(LAYER, ALICE)
    authorizers.registry.sizes = {}
    assert not await first.admits(MANIFEST, ALICE)
    authorizers.begin_outage()
    assert not await second.admits(LAYER, ALICE)


async def test_404_closes_only_what_was_requested(authorizers: Authorizers) -> None:
    node, authorizers.registry.sizes = await authorizers.node(), {ALICE: SIZE}
    assert [await node.admits(one, ALICE) for one in (MANIFEST, LAYER)] == [True, True]
    authorizers.now += TTL_SECONDS
    authorizers.registry.failure = ContentUnknown("404")
    assert not await node.admits(MANIFEST, ALICE)
    node.restart()
    authorizers.begin_outage()
    assert [await node.admits(one, ALICE) for one in (MANIFEST, LAYER)] == [False, True]


async def test_credential_of_a_node_counts_only_on_that_node(authorizers: Authorizers) -> None:
    first, second = await authorizers.node(), await authorizers.node()
    first.credential = Identity("Basic node", is_node=True)
    authorizers.registry.sizes = {first.credential: SIZE}
    for _ in ("normally", "in an outage"):
        assert [await first.admits(LAYER), await second.admits(LAYER)] == [True, False]
        authorizers.begin_outage()


async def test_access_of_a_node_outlasts_its_passwords_and_reaches_no_other_node(authorizers: Authorizers) -> None:
    first, second = await authorizers.node(), await authorizers.node()
    first.credential, second.credential = _of_node("monday"), _of_node("other team")
    authorizers.registry.sizes = {first.credential: SIZE}
    assert await first.admits(LAYER)
    first.restart()
    first.credential = _of_node("tuesday")
    authorizers.begin_outage()
    assert [await first.admits(LAYER), await second.admits(LAYER)] == [True, False]
    second.credential = first.credential
    assert await second.admits(LAYER)


async def test_node_without_its_entry_loses_its_access(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    node.credential = _of_node("monday")
    authorizers.registry.sizes = {node.credential: SIZE}
    assert await node.admits(LAYER)
    node.credential = Identity("for other registries", is_node=True, is_for_other_hosts=True)
    authorizers.begin_outage()
    assert not await node.admits(LAYER)


async def test_new_password_does_not_end_the_denial_of_a_node(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    node.credential = _of_node("monday")
    authorizers.registry.sizes = {node.credential: SIZE}
    assert await node.admits(LAYER)
    authorizers.registry.sizes = {}
    assert not await node.admits(MANIFEST)
    node.credential = _of_node("tuesday")
    authorizers.begin_outage()
    assert not await node.admits(LAYER)


async def test_credential_in_use_is_not_pushed_out_by_tokens(authorizers: Authorizers) -> None:
    node, tokens = await authorizers.node(), [Identity(f"Bearer {number}") for number in range(GRANTS_MAX + 6)]
    authorizers.registry.sizes = dict.fromkeys((ALICE, BOB, *tokens), SIZE)
    with patch("app.resolver.fingerprints.ITERATIONS", 1):
        assert await node.admits(LAYER, BOB)
        for token in tokens:
            assert [await node.admits(LAYER, one) for one in (ALICE, token)] == [True, True]
        node.restart()
        authorizers.begin_outage()
        assert [await node.admits(LAYER, one) for one in (ALICE, BOB)] == [True, False]


async def test_passwords_of_a_cloud_push_out_only_each_other(authorizers: Authorizers) -> None:
    node, secret = await authorizers.node(), Identity(basic("team"))
    of_cloud = [Identity(basic("AWS", str(number))) for number in range(GRANTS_MAX + 1)]
    authorizers.registry.sizes = dict.fromkeys((secret, *of_cloud), SIZE)
    with patch("app.resolver.fingerprints.ITERATIONS", 1):
        for identity in (secret, *of_cloud):
            assert await node.admits(LAYER, identity)
            node.restart()
        authorizers.begin_outage()
        assert [await node.admits(LAYER, one) for one in (secret, of_cloud[0], of_cloud[-1])] == [True, False, True]


async def test_tokens_do_not_push_out_the_password_of_the_nodes(authorizers: Authorizers) -> None:
    replica, other = await authorizers.node(), await authorizers.node()
    tokens = [Identity(f"Bearer {number}") for number in range(GRANTS_MAX + 6)]
    replica.credential = other.credential = _of_node("shared")
    authorizers.registry.sizes = dict.fromkeys((replica.credential, *tokens), SIZE)
    with patch("app.resolver.fingerprints.ITERATIONS", 1):
        assert await replica.admits(LAYER)
        authorizers.now += TTL_SECONDS
        for token in tokens:
            assert await replica.admits(LAYER, token)
        authorizers.registry.sizes[BOB] = SIZE
        assert await other.admits(LAYER, BOB)
        await replica.copy_grants(LAYER)
        authorizers.begin_outage()
        assert await other.admits(LAYER)


async def test_marks_of_pods_push_out_no_grant_and_not_the_anonymous_mark(authorizers: Authorizers) -> None:
    cluster_records, asked, key = (
        (await authorizers.node()).cluster_records,
        subject(LAYER),
        ContentKey.of_digest(LAYER),
    )
    version, of_pod = (
        ContentVersion(key, None),
        replace(asked, location=replace(asked.location, requester=Requester.POD)),
    )
    tokens = [Identity(f"Bearer {number}") for number in range(GRANTS_MAX + 1)]
    with patch("app.resolver.fingerprints.ITERATIONS", 1):
        await cluster_records.record_grant(asked, ALICE, version, ResponseDate.now())
        for identity in (ANONYMOUS, *tokens[:-2]):
            await cluster_records.record_grant(of_pod, identity, version, ResponseDate.now())
        assert await cluster_records.verdict(asked, ALICE, await cluster_records.consult(asked, key)) == Allowed()
        for identity in tokens[-2:]:
            await cluster_records.record_grant(of_pod, identity, version, ResponseDate.now())
        known = await cluster_records.consult(of_pod, key)
        verdicts = [await cluster_records.verdict(of_pod, one, known) for one in (ANONYMOUS, *tokens[:2])]
        assert verdicts == [Allowed(), Denied.UNKNOWN, Allowed()]


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_password_does_not_wait_for_the_fingerprints_of_pods(
    authorizers: Authorizers, *, is_accepted: bool
) -> None:
    names, local = PrincipalNames(authorizers.fingerprints), subject(LAYER)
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
        await authorizers.node(),
        await authorizers.node(Mode.UPSTREAM),
        {ANONYMOUS: SIZE},
    )
    assert [await other.admits(MANIFEST), await strict.admits(LAYER)] == [True, True]
    authorizers.now += TTL_SECONDS
    authorizers.registry.failure = UpstreamUnavailable("429")
    assert [await strict.admits(MANIFEST), await strict.admits(LAYER)] == [False, True]
    authorizers.now += PUBLIC_SECONDS
    assert not await strict.admits(LAYER)


@pytest.mark.parametrize("is_kept", [True, False])
async def test_404_is_repeated_unless_the_scope_is_kept(authorizers: Authorizers, is_kept: bool) -> None:
    node = await authorizers.node()
    authorizers.replicas = [node] if is_kept else None
    authorizers.registry.failure = ContentUnknown("404")
    assert not await node.admits(LAYER)
    authorizers.registry.failure, authorizers.registry.sizes = None, {ANONYMOUS: SIZE}
    assert await node.admits(LAYER) is is_kept


async def test_public_file_lapses_while_another_node_denies_it(authorizers: Authorizers) -> None:
    replica = await authorizers.node()
    file, key = replace(subject(LAYER), digest_version=None), ContentKey.of_digest(LAYER)
    dry_run = DryRun(
        replica.cluster_records, replica.kept, {record_id(key): AccessRecord(grants={PUBLIC: None})}, is_online=True
    )
    assert await dry_run.verdict(file, ANONYMOUS, await dry_run.consult(file, key)) == Allowed()
    with patch.object(replica.kept, "anonymous_denied_on", return_value=["other"]):
        assert [decide() for decide in dry_run.decisions] == [Denied.ANONYMOUS]
