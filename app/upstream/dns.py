"""Looks up the host names of upstreams, and limits the delay that an unresponsive DNS server can cause.

The system's resolver blocks, cannot be cancelled, and waits five seconds for each name server that does not respond. In
a pod it asks the cluster's DNS, which can be down while the DNS that containerd uses works. This node should then fail
quickly, so that containerd falls back to the registry.

So all requests for a name share one lookup and its deadline. The lookup continues after the deadline. If it ends
without a response from DNS, the next lookup of that name has a short deadline. Addresses are not cached.
"""

import asyncio
import socket
from collections.abc import Sequence
from ipaddress import ip_address

from app.concurrency.tasks import Tasks
from app.concurrency.threads import in_daemon_thread
from app.errors import UpstreamUnavailable, UpstreamUnresolved
from app.upstream.hosts import Hosts
from app.upstream.policy.url import Address, Resolve

TIMEOUT_SECONDS = 12.0
"""How long requests wait for a DNS lookup before they fail.

resolv.conf can list three name servers. If the first two do not respond, the resolver waits 5 s for each, so this
timeout leaves 2 s for the third.
"""

AFTER_SILENCE_SECONDS = 0.5
"""How long requests wait for a lookup if DNS did not respond to the previous lookup of that name.

The wait is short, so that requests fail quickly while DNS is down. It is still long enough for a working name server,
so that the first request after a repair succeeds.
"""

LOOKUPS_MAX = 128
"""How many names may be looked up concurrently. Requests for further names fail.

The limit is needed because each lookup takes a thread, and clients can ask for any name.
"""


_DnsLookup = tuple[asyncio.Task[Sequence[Address] | OSError], float]
"""A lookup in progress, and the time until which requests wait for it, by the event loop's clock."""


class DnsLookups:
    """Shares DNS lookups between requests.

    Args:
        resolve: looks up a name in DNS, and raises OSError if that fails.
        tasks: owns the lookups, which may outlast the requests that started them.
        hosts: remembers the names for which DNS did not respond.
    """

    def __init__(self, resolve: Resolve, tasks: Tasks, hosts: Hosts) -> None:
        self._resolve = resolve
        self._tasks = tasks
        self._in_progress: dict[tuple[str, int], _DnsLookup] = {}
        self._hosts = hosts

    async def addresses(self, host: str, port: int) -> Sequence[Address]:
        """Return the addresses of `host`. There is at least one.

        Raises:
            UpstreamUnresolved: the name has no address, or DNS does not respond.
            UpstreamUnavailable: too many other names are being looked up.
        """
        result, deadline = self._in_progress.get((host, port)) or self._start(host, port)
        try:
            async with asyncio.timeout_at(deadline):
                found = await asyncio.shield(result)
        except TimeoutError as error:
            raise UpstreamUnresolved(f"DNS did not answer for {host}", host=host) from error
        if isinstance(found, OSError):
            raise UpstreamUnresolved(f"DNS has no address for {host}: {found.strerror}", host=host) from found
        if not found:
            raise UpstreamUnresolved(f"DNS has no address for {host}", host=host)
        return found

    def _start(self, host: str, port: int) -> _DnsLookup:
        if len(self._in_progress) >= LOOKUPS_MAX:
            raise UpstreamUnavailable(f"cannot look up {host}: DNS has not answered for {LOOKUPS_MAX} other names yet")
        seconds = AFTER_SILENCE_SECONDS if self._hosts.get(host).is_dns_silent else TIMEOUT_SECONDS
        result = self._tasks.create_task(self._look_up(host, port), name=f"look up {host}")
        self._in_progress[host, port] = result, asyncio.get_running_loop().time() + seconds
        return self._in_progress[host, port]

    async def _look_up(self, host: str, port: int) -> Sequence[Address] | OSError:
        clock = asyncio.get_running_loop().time
        began = clock()
        self._hosts.get(host).is_dns_silent = False
        try:
            return await self._resolve(host, port)
        except OSError as error:
            # The resolver reports EAI_AGAIN both if DNS is silent and if a name server reports a failure. Only the
            # duration tells them apart, because a server's failure arrives at once.
            if error.errno == socket.EAI_AGAIN and clock() - began > AFTER_SILENCE_SECONDS:
                self._hosts.keep(host).is_dns_silent = True
            return error
        finally:
            del self._in_progress[host, port]


async def resolve(host: str, port: int) -> Sequence[Address]:
    """Return the addresses of `host` from the system's resolver, in the order to try them (RFC 6724).

    Raises OSError if the lookup fails.

    Each call starts its own thread. uvloop's resolver is not used because it runs only two lookups at once, and even
    its connections to IP addresses wait for those lookups.
    """
    try:
        found = await in_daemon_thread(lambda: socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "not a valid host name") from None
    return list(dict.fromkeys(ip_address(sockaddr[0]) for *_, sockaddr in found))
