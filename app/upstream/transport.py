"""Opens the two clients for upstreams: one for short responses, one for file transfers."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Executor
from contextlib import asynccontextmanager, closing

from app.upstream.config import UpstreamConfig
from app.upstream.connections import ByteConnections, IdleConnections
from app.upstream.control import ControlClient
from app.upstream.guard import Guard
from app.upstream.libraries import silence_libraries
from app.upstream.pinned import Dialler
from app.upstream.trust import tls_context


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
    silence_libraries()
    dialler = Dialler(await asyncio.to_thread(tls_context, config.ca), connect_timeout_seconds, read_timeout_seconds)
    client = ControlClient(
        guard,
        await asyncio.to_thread(tls_context, config.ca),
        connect_timeout_seconds=connect_timeout_seconds,
        acknowledged_seconds=read_timeout_seconds,
        answer_timeout_seconds=answer_timeout_seconds,
    )
    async with client:
        with closing(IdleConnections()) as idle:
            yield client, ByteConnections(guard, dialler, executor, idle)
