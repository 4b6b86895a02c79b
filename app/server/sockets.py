"""The listening sockets of a node, by the names of their options."""

import errno
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress

from app.server.handover import Inherited
from app.server.limits import connections_max
from app.settings import Address, Settings


class ListenError(Exception):
    """A listener cannot be opened."""


def bind(name: str, address: Address, inherited: Inherited | None = None) -> socket.socket:
    """Listen at `address`, on an inherited socket if there is one. Raises ListenError with the option and the cause."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        if inherited is not None and (listener := inherited.take(address)) is not None:
            return listener
        listener = socket.create_server((address.host, address.port), family=family, backlog=connections_max())
    except OSError as error:
        advice = "; stop the program that uses it, or set another address" if error.errno == errno.EADDRINUSE else ""
        raise ListenError(f"{name}: cannot listen on {address}: {error.strerror or error}{advice}") from error
    if address.is_loopback:
        # BBR, the default on some hosts, paces packets with timers. That is useless on loopback, and costs a tenth of
        # the throughput. Every process may choose Reno (tcp(7)), except in sandboxes. Accepted connections inherit it.
        with suppress(OSError):
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    return listener


def addresses_of(settings: Settings) -> dict[str, Address]:
    """The addresses at which a node listens, except for gossip, whose socket gRPC opens."""
    addresses = {
        "http": settings.http_addr,
        "metrics": settings.metrics_addr,
        "hub": settings.hub_addr,
        "peer": None if settings.alone else settings.peer_addr,
    }
    return {name: address for name, address in addresses.items() if address is not None}


@contextmanager
def listening(settings: Settings, inherited: Inherited) -> Iterator[Mapping[str, socket.socket]]:
    """Open the sockets, or take `inherited` ones, and close them at the end of the block. Raises ListenError.

    This is the first step at startup, because an address in use is the most common mistake.
    """
    with ExitStack() as stack:
        listeners = {
            name: stack.enter_context(bind(f"--{name}-addr", address, inherited))
            for name, address in addresses_of(settings).items()
        }
        inherited.close_rest()
        yield listeners


def bound(listeners: Mapping[str, socket.socket]) -> dict[str, str]:
    """The addresses of the sockets, with the ports that were actually bound."""
    return {name: str(Address(*listener.getsockname()[:2])) for name, listener in listeners.items()}


def check_addresses(settings: Settings) -> None:
    """Raise ListenError for an address at which this host cannot listen.

    An address in use is not an error, because the process that listens there may hand it over.
    """
    for name, address in addresses_of(settings).items():
        if not _is_taken(address):
            bind(f"--{name}-addr", address).close()


def taken_address(settings: Settings) -> Address | None:
    """An address of this node at which another process listens, if any."""
    addresses = [*addresses_of(settings).values(), *([] if settings.alone else [settings.gossip_addr])]
    return next(filter(_is_taken, addresses), None)


def _is_taken(address: Address) -> bool:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        socket.create_server((address.host, address.port), family=family).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False
