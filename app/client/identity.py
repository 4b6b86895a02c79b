"""Checks that the server at a node's address is peerd.

Other programs use the same ports: registries, macOS' AirPlay, k3s.
"""

import re
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

import httpx

from app.client.node import Node, NodeUnreachable, NotHttp, beginning
from app.content.json_text import parsed

_NODE_HEADER: Final = "X-MS-Peerd-Node"
"""Every response of every released version has this header. Registries and Azure/peerd do not send it for `/v2/`."""
_BODY_BYTES_MAX: Final = 4096
_TEXT_LENGTH_MAX: Final = 100


class NotPeerd(NodeUnreachable):
    """Another program answers at this address.

    Attributes:
        found: description of that program, for a message.
    """

    def __init__(self, node: Node, found: str) -> None:
        address = urlsplit(node.url).netloc.rpartition("@")[2]
        super().__init__(
            f"{address} is not peerd: {found}; start a node (`peerd serve`), or set its address with --node or PEERD_NODE"
        )
        self.found = found


def recognise(node: Node) -> None:
    """Return if peerd answers there. Only a harmless GET is sent before that is certain.

    Raises NodeUnreachable, or its subclass NotPeerd.
    """
    try:
        with node.exchange("GET", "/v2/") as response:
            if _NODE_HEADER not in response.headers:
                raise NotPeerd(node, _describe(response))
    except NotHttp as error:
        raise NotPeerd(node, "it does not speak HTTP") from error


def _describe(response: httpx.Response) -> str:
    """Describe the program that answered `GET /v2/`, for a message."""
    body = beginning(response, _BODY_BYTES_MAX).strip()
    if _is_registry(response, body):
        return "it answers like a registry"
    server = response.headers.get("Server", "")
    is_text = response.headers.get("Content-Type", "text/plain").lower().startswith("text/plain")
    text = body.partition(b"\n")[0].decode(errors="replace") if is_text else ""
    status = f"it answers {response.status_code} {_printable(response.reason_phrase)}".rstrip()
    description = ": ".join(part for part in (status, _printable(text)) if part)
    return f"{description} (Server: {_printable(server)})" if server else description


def _is_registry(response: httpx.Response, body: bytes) -> bool:
    """Whether this is a registry's response to the version check (distribution-spec, end-1), even a refusal."""
    if any(name.endswith("distribution-api-version") for name in response.headers):
        return True
    if response.status_code == 200:
        return body in (b"", b"{}")
    with suppress(ValueError):
        document = parsed(body)
        return isinstance(document, dict) and isinstance(document.get("errors"), list)
    return False


def _printable(text: str) -> str:
    """Make text from an unknown server safe for a terminal."""
    return re.sub(r"[^\x20-\x7e]", "?", text)[:_TEXT_LENGTH_MAX].strip()
