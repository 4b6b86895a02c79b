"""The search for a live address, and the addresses behind a list of names."""

import asyncio
import socket
import time
from typing import Any

import pytest

from peerd_gossip.membership.search import (
    ACCEPTED_MAX,
    FIRST_CONNECT_S,
    FIRST_WAVE,
    NAME_S,
    RESPONSE_S,
    WAVE_S,
    ListedAddresses,
    Search,
)
from tests.gossip.addresses import Addresses, many
from tests.support.virtual_time import VirtualLoop, in_virtual_time


def now() -> float:
    return asyncio.get_running_loop().time()


def search_in(network: Addresses) -> Search:
    return Search(connect_s=FIRST_CONNECT_S, probe=network.probe)


@pytest.mark.parametrize("are_silent", [True, False], ids=["silent", "refusing"])
@in_virtual_time
async def test_last_of_a_thousand_addresses_is_found_in_half_a_second(are_silent: bool) -> None:
    *dead, live = listed = many(1000)
    network = Addresses(live=[live], silent=dead if are_silent else ())
    assert await search_in(network).first(listed) == live
    assert now() < 0.5


@in_virtual_time
async def test_only_the_first_wave_is_dialled_if_one_of_it_lives() -> None:
    listed = many(1000)
    network = Addresses(silent=listed[:2], live=listed[2:])
    assert await search_in(network).first(listed) == listed[2]
    assert network.dialled == listed[:FIRST_WAVE]


@pytest.mark.parametrize(
    ("network", "seconds", "reason"),
    [
        pytest.param(Addresses(), 0.0, "connection refused", id="refusing"),
        pytest.param(Addresses(silent=many(2)), FIRST_CONNECT_S, "no response", id="silent"),
        pytest.param(Addresses(frozen=many(2)), RESPONSE_S, "no response", id="frozen"),
    ],
)
@in_virtual_time
async def test_search_without_a_live_address_ends(network: Addresses, seconds: float, reason: str) -> None:
    search = search_in(network)
    assert await search.first(many(2)) is None
    assert now() == pytest.approx(seconds, abs=1.1 * WAVE_S)
    assert search.failures == dict.fromkeys(many(2), reason)


@in_virtual_time
async def test_frozen_program_delays_nothing() -> None:
    *frozen, live = listed = many(6)
    assert await search_in(Addresses(frozen=frozen, live=[live])).first(listed) == live
    assert now() < 2 * WAVE_S


@in_virtual_time
async def test_overloaded_programs_are_not_all_dialled() -> None:
    network = Addresses(frozen=many(1000))
    await search_in(network).first(many(1000))
    assert len(network.dialled) < 2 * ACCEPTED_MAX


@in_virtual_time
async def test_slow_program_is_preferred_to_a_fallback() -> None:
    slow, fallback = many(2)
    network = Addresses(live=[slow, fallback], response_s=0.8)
    assert await search_in(network).first([slow], [fallback]) == slow
    assert network.dialled == [slow]


@in_virtual_time
async def test_time_in_which_the_event_loop_is_blocked_does_not_count() -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    [live] = many(1)
    loop.call_later(0.0001, loop.skip, 5.0)
    assert await search_in(Addresses(live=[live], response_s=0.01)).first([live]) == live


def fail_to_resolve(monkeypatch: pytest.MonkeyPatch, error: int, *, after_s: float = 0.0) -> None:
    async def getaddrinfo(*_: Any, **__: Any) -> Any:
        await asyncio.sleep(after_s)
        raise socket.gaierror(error, "no address")

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize(
    ("error", "is_complete"),
    [
        pytest.param(socket.EAI_NONAME, True, id="the name does not exist"),
        pytest.param(socket.EAI_AGAIN, False, id="no name server answers"),
    ],
)
async def test_name_that_cannot_be_resolved_keeps_its_addresses(
    monkeypatch: pytest.MonkeyPatch, error: int, is_complete: bool
) -> None:
    listed = ListedAddresses(["127.0.0.2:1"], time.monotonic)
    assert not listed.is_complete
    await listed.resolve()
    fail_to_resolve(monkeypatch, error)
    await listed.resolve()
    assert (list(listed), listed.is_complete) == (["127.0.0.2:1"], is_complete)


@in_virtual_time
async def test_query_without_an_answer_is_not_awaited_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    fail_to_resolve(monkeypatch, socket.EAI_AGAIN, after_s=30.0)
    listed = ListedAddresses(["peerd.test:1"], now)
    resolving = asyncio.create_task(listed.resolve())
    await asyncio.sleep(1)
    assert listed.due_at == NAME_S
    await resolving
