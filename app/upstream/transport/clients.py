"""Opens the two clients for upstreams: one for short responses, one for file transfers."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing

import httpx

from app.http1 import Pool
from app.upstream.config import UpstreamConfig
from app.upstream.policy import Guard, Trust
from app.upstream.transport.async_client import ControlClient
from app.upstream.transport.connections import ByteConnections
from app.upstream.transport.dialler import Dialler
from app.upstream.transport.httpx_transport import GuardedTransport

_IDLE_MAX = 64


@asynccontextmanager
async def open_clients(
    config: UpstreamConfig,
    guard: Guard,
    executor: Executor,
    *,
    connect_timeout_seconds: float,
    read_timeout_seconds: float,
    answer_timeout_seconds: float,
) -> AsyncIterator[tuple[ControlClient, ByteConnections]]:
    """Open both clients within this block. The arguments are those of `UpstreamSource.open`."""
    async with AsyncExitStack() as stack:
        # A separate thread, so that a hanging disk takes none from DNS, and long transfers do not delay the reading.
        tls_files = ThreadPoolExecutor(1, "tls-files")
        stack.callback(tls_files.shutdown, wait=False, cancel_futures=True)
        trust = await asyncio.to_thread(Trust, config.ca, config.registry_tls, tls_files)
        dialler = Dialler(guard, trust, connect_timeout_seconds, acknowledged_seconds=read_timeout_seconds)
        pool = stack.enter_context(closing(Pool(idle_max=_IDLE_MAX)))
        transport = GuardedTransport(dialler, pool, answer_timeout_seconds=answer_timeout_seconds)
        client = await stack.enter_async_context(httpx.AsyncClient(transport=transport, trust_env=False))
        yield (
            ControlClient(dialler, client, answer_timeout_seconds=answer_timeout_seconds),
            ByteConnections(dialler, executor, pool, read_timeout_seconds=read_timeout_seconds),
        )
