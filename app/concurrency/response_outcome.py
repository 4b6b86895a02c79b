"""How a response to a client ended. The server determines the outcome, and logs and metrics show it."""

import asyncio
from enum import Enum


class ClientLeft(Exception):
    """The client closed the connection."""


class ClientStalled(ClientLeft):
    """The client received no byte for too long, so the server disconnected it."""


def cause_of(error: BaseException) -> BaseException:
    """Return the real cause of a failed response.

    If the client leaves, the server cancels the response with a `ClientLeft` as the argument of the `CancelledError`.
    That `ClientLeft` is returned. Any other error is returned unchanged.
    """
    if isinstance(error, asyncio.CancelledError) and error.args and isinstance(error.args[0], ClientLeft):
        return error.args[0]
    return error


class ResponseOutcome(Enum):
    """How a response ended. The values appear in the log."""

    WHOLE = "served"
    CLOSED = "closed by the client"
    """The client closed the connection early. Clients do this on purpose: containerd may request a layer from several
    positions to its end, and read only the beginning of each response."""
    BROKEN = "broken off"

    @classmethod
    def by(cls, error: BaseException) -> ResponseOutcome:
        """Return the outcome of a response whose sending failed with `error`."""
        error = cause_of(error)
        return cls.CLOSED if isinstance(error, ClientLeft) and not isinstance(error, ClientStalled) else cls.BROKEN
