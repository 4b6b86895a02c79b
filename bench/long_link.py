"""A link with a long round trip between two hosts of a test network, for kernels without `netem`.

It delays IP packets between two TUN devices. Unlike with a TCP relay, handshakes, slow start and window sizes cost what
they do in a WAN.
"""

import fcntl
import math
import os
import select
import struct
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from tests.containerd.network import Host

_DEVICE = "long0"
_NEAR, _FAR = "198.18.1.1", "198.18.1.2"
_PACKET_BYTES_MAX = 1 << 17
_IDLE_SECONDS = 0.1

# From linux/if_tun.h. With these offloads, the kernel passes up to 64 KiB of segments at a time, as it does to a
# network card.
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_IFF_TUN, _IFF_NO_PI, _IFF_VNET_HDR = 0x0001, 0x1000, 0x4000
_TUN_F_CSUM, _TUN_F_TSO4 = 0x01, 0x02


@contextmanager
def long_link(near: Host, far: Host, round_trip_seconds: float) -> Iterator[Host]:
    """Connect two hosts during this block; yields `far` with its address on this link."""
    with ExitStack() as stack:
        one, other = stack.enter_context(_device(near, _NEAR)), stack.enter_context(_device(far, _FAR))
        over = threading.Event()
        thread = threading.Thread(target=_relay, args=({one: other, other: one}, round_trip_seconds / 2, over))
        thread.start()
        stack.callback(thread.join)
        stack.callback(over.set)
        yield replace(far, address=_FAR)


@contextmanager
def _device(host: Host, address: str) -> Iterator[int]:
    fd = host.inside(lambda: os.open("/dev/net/tun", os.O_RDWR))
    try:
        fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR))
        fcntl.ioctl(fd, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
        # The long queue prevents losses while the relay waits for a CPU.
        for command in (f"address add {address}/24 dev {_DEVICE}", f"link set {_DEVICE} txqueuelen 20000 up"):
            subprocess.run(["ip", "-n", host.namespace, *command.split()], check=True, timeout=10)
        yield fd
    finally:
        os.close(fd)


def _relay(other_end: dict[int, int], seconds: float, over: threading.Event) -> None:
    """Write each packet to the other device `seconds` after it was read."""
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while not over.is_set():
        due = in_flight[0][0] if in_flight else math.inf
        readable, _, _ = select.select(list(other_end), [], [], min(_IDLE_SECONDS, max(0, due - time.monotonic())))
        for fd in readable:
            in_flight.append((time.monotonic() + seconds, other_end[fd], os.read(fd, _PACKET_BYTES_MAX)))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, fd, packet = in_flight.popleft()
            os.write(fd, packet)
