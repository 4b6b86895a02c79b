"""Limits how many chunks a node requests from an upstream at the same time.

All nodes share upstream's link. The more chunks it sends at the same time, the later the first one is complete; until
then no node has anything to pass on, and the nodes' own links are idle. Therefore only as many chunks are requested as
keep upstream's link busy:

* A node begins with two, because it does not know yet how many others begin, and allows one more for each chunk that
  arrives (slow start: Jacobson, "Congestion avoidance and control", 1988). After an idle period it begins with two
  again, because a new flash crowd may start.
* If a node knows of others that fetch the same blob, it requests its share of a common limit, but at least one chunk.
  On a busy link connections do not progress equally: one of many may take many times as long as the others, and all
  nodes wait for its chunk.

Chunks for which a client waits are requested immediately, but count towards the limit. One that was already queued when
the client needed it is requested next (`upstream_queue`).
"""

AT_ONCE_FIRST = 2
"""Initial limit: one chunk arrives while the next is being requested, so that there is no pause of a round trip."""

AT_ONCE_MAX = 8
"""Maximum for one node: as many chunks as it fetches from all sources at the same time (`app/fetching/prefetch.py`)."""

TOGETHER = 8
"""How many chunks all nodes that fetch the same blob request together, or one each if there are more nodes. A single
request would not keep the link to a distant upstream busy."""

IDLE_SECONDS = 1.0


class Window:
    """The limit for one upstream. All times are in seconds, of the same clock."""

    __slots__ = ("_grown", "_idle_since", "_in_flight")

    def __init__(self) -> None:
        self._in_flight = 0
        self._grown = AT_ONCE_FIRST
        self._idle_since = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no request is running."""
        return not self._in_flight

    def has_room(self, others: int) -> bool:
        """Return whether another chunk may be requested for which no client waits.

        `others` is the number of other nodes known to fetch the same blob.
        """
        return self._in_flight < max(1, min(self._grown, TOGETHER // (1 + others)))

    def begin(self, now: float) -> None:
        """A request has started."""
        if self.is_idle and now - self._idle_since > IDLE_SECONDS:
            self._grown = AT_ONCE_FIRST
        self._in_flight += 1

    def end(self, now: float, *, received: bool) -> None:
        """A request has ended; `received` tells whether the chunk arrived."""
        self._in_flight -= 1
        self._idle_since = now
        if received:
            self._grown = min(AT_ONCE_MAX, self._grown + 1)
