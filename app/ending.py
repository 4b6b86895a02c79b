"""How a response to a client ended. The server sets it, and logs and metrics show it."""

from enum import Enum


class ClientLeft(Exception):
    """The client closed the connection."""


class ClientStalled(ClientLeft):
    """The client received no byte for too long, so the server disconnected it."""


class Ending(Enum):
    """How a response ended. The values appear in the log."""

    WHOLE = "served"
    CLOSED = "closed by the client"
    """Clients do this on purpose: containerd requests a layer from several positions to its end, and reads only a part
    of each response."""
    BROKEN = "broken off"

    @classmethod
    def by(cls, error: BaseException) -> "Ending":
        """The ending of a response whose sending failed with `error`."""
        return cls.CLOSED if isinstance(error, ClientLeft) and not isinstance(error, ClientStalled) else cls.BROKEN
