"""A network without sockets, for searches in virtual time."""

import asyncio
import errno
from collections.abc import Callable, Iterable

ROUND_TRIP_S = 0.001


def many(count: int, port: int = 5003) -> list[str]:
    return [f"127.1.{number >> 8}.{number & 255}:{port}" for number in range(count)]


class Addresses:
    """`live` ones respond after `response_s`, `frozen` ones only accept, and `silent` ones do not. Others refuse."""

    def __init__(
        self,
        *,
        live: Iterable[str] = (),
        frozen: Iterable[str] = (),
        silent: Iterable[str] = (),
        response_s: float = ROUND_TRIP_S,
    ) -> None:
        self.live = set(live)
        self.dialled: list[str] = []
        self._frozen = set(frozen)
        self._silent = set(silent)
        self._response_s = response_s

    async def probe(self, address: str, accepted: Callable[[], None]) -> None:
        self.dialled.append(address)
        await asyncio.sleep(ROUND_TRIP_S)
        if address in self.live:
            accepted()
            await asyncio.sleep(self._response_s)
            return
        if address in self._frozen:
            accepted()
        elif address not in self._silent:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed")
        await asyncio.Event().wait()
