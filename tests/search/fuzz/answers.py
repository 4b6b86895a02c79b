"""Parses the responses on a connection with h11, which is independent of the server and stricter than clients."""

from dataclasses import dataclass

import h11

SOURCES = ("Traceback (most recent call last)", 'File "', "site-packages", "/app/routes", "/app/server", "/app/content")
"""Texts that responses must not contain, because they reveal the program's code and location."""


@dataclass(frozen=True)
class Answer:
    """One response. `whole` is false if it was aborted."""

    status: int
    headers: dict[str, str]
    body: bytes
    whole: bool


def answers(data: bytes) -> list[Answer]:
    """Parse all responses on a connection. Raises h11.RemoteProtocolError if they are not HTTP."""
    found = []
    while data:
        answer, data = _first(data, _has_no_body(data))
        found.append(answer)
    return found


def _has_no_body(data: bytes) -> bool:
    """Whether the first response is to a HEAD request: the next one starts where its body would.

    The headers do not show this. It works because no body in these tests starts like a response. Interim responses
    never have a body, so they are skipped (RFC 9110, section 15.2).
    """
    head, _, rest = data.partition(b"\r\n\r\n")
    while head.startswith(b"HTTP/1.1 1"):
        head, _, rest = rest.partition(b"\r\n\r\n")
    return not rest or rest.startswith(b"HTTP/1.")


def _first(data: bytes, to_head: bool) -> tuple[Answer, bytes]:
    client = h11.Connection(h11.CLIENT, max_incomplete_event_size=1 << 20)
    client.send(h11.Request(method="HEAD" if to_head else "GET", target="/", headers=[("Host", "x")]))
    client.send(h11.EndOfMessage())
    client.receive_data(data)
    head: h11.Response | None = None
    body = bytearray()
    while True:
        match event := client.next_event():
            case h11.Response():
                head = event
            case h11.Data():
                body += event.data
            case h11.EndOfMessage():
                rest = bytes(client.trailing_data[0])
                break
            case _ if event in (h11.NEED_DATA, h11.PAUSED):
                rest = b""
                break
    whole = client.their_state in (h11.DONE, h11.MUST_CLOSE, h11.CLOSED)
    if head is None:
        # Only interim responses, or an incomplete head.
        return Answer(0, {}, b"", whole=False), rest
    headers = {name.decode("ascii"): value.decode("latin-1") for name, value in head.headers}
    return Answer(head.status_code, headers, bytes(body), whole), rest
