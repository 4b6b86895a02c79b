"""The limits of all listeners, and the limit on the files that this process may open.

Container runtimes start processes with a soft limit of 1,024 files, because programs that use select(2) fail above it.
Other programs are expected to raise the soft limit. The hard limit stays as it is. Child processes inherit both limits,
which suits Serf: as a Go program, it would raise the soft limit itself.

Each listener gets a share of the open files. The rest is for cache files and for connections to peers and upstream. So
the clients of one listener cannot use up the files that the node or another listener needs. The number of connections
also has a fixed maximum, because each connection needs memory.
"""

import logging
import resource

log = logging.getLogger(__name__)

HEADER_BYTES_MAX = 64 << 10
"""The maximum size of a request line with its headers. It bounds the memory that a client can occupy with one request's
headers. It is enough for a signed URL of 16 KiB and a token of the same size; nginx accepts 32 KiB, and Go 1 MiB. It
also limits trailers, and the extensions in chunked encoding."""

HEADER_OBJECTS_BYTES = 160
"""The memory that the Python objects for one parsed header take, in addition to the header's text."""

OWN_BYTES = 8 << 10
"""The bytes of memory that each connection may always use for its requests. Anything more comes out of a budget that
all connections share (SHARED_BYTES_MAX). Usual requests fit into this allowance, so they are served even when that
budget is used up."""

SHARED_BYTES_MAX = 32 << 20
"""The memory that all connections of a listener may use together beyond their OWN_BYTES. A request that would exceed it
gets status 503. It is enough for 3,000 nodes with a token of 10 KiB each."""

REQUEST_SECONDS = 30.0
"""The time that a client has to send a whole request. For the first request, it starts when the connection opens. For
later requests, it starts at their first byte. A slower client is disconnected, so that it cannot occupy a connection
forever. The client gets no status 408, because containerd would then retry immediately at the same host."""

FIRST_REQUEST_SECONDS = 1.0
"""A new connection does not count as idle for this time, so that its first request can arrive. A listener closes idle
connections when it is full or shuts down."""

KEEP_ALIVE_SECONDS = 75
"""How long an idle connection stays open, as in nginx. Peers and containerd close their idle connections earlier."""

OPEN_FILES_MAX = 1 << 20
"""peerd sets its soft limit on open files to at most this value, even if the hard limit is higher. Child processes
inherit the limit, and some programs loop over all possible descriptors, which would take too long."""

SHARE = 10
"""A listener may have at most `open files limit / SHARE` connections. That fraction is small because a node has several
listeners, and each response may need a cache file too."""

CONNECTIONS_MAX = 2048
"""The maximum number of connections of a listener for clients. It limits the listener's memory: a connection with a
request in progress takes about 35 KiB."""

PEER_CONNECTIONS_MAX = 6144
"""The maximum number of connections of the peer listener, which only nodes of the cluster can use. It allows two
connections for each of 3,000 nodes."""


def set_soft_limit() -> None:
    """Allow this process as many open files as its hard limit does, but OPEN_FILES_MAX at most."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft == wanted:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError) as error:
        log.warning("the limit of open files stays at %d: %s", soft, error)


def connections_max(most: int = CONNECTIONS_MAX) -> int:
    """Return how many connections one listener may have under the current limit on open files, at most `most`."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return most if soft == resource.RLIM_INFINITY else min(soft // SHARE, most)
