"""`/v2` and `/blobs` for the clients of `--hub-addr`: the usual routes, on a node whose gate is that for pods.

`app.consent` decides what a pod gets. Here it is kept from all else that a local client can cause.
"""

import asyncio

from app.routes.node import SEEN_NODE, Node
from app.routes.responses.clients import Headers, is_containerd, is_overlaybd
from app.server.messages import App, Message, Receive, Send

REQUESTS_MAX = 128
"""How many requests of pods for files and layers are handled at once; the others wait. A download with a signature or
without a validator cannot give way to containerd's, and needs one of the 256 threads for upstreams."""

DOCUMENTS_MAX = 16
"""The same for manifests and lists. Each is in memory until its client has read it, and may have 4 MiB."""


def as_pod(app: App, node: Node) -> App:
    """`app`, whose routes use `node`. That must have the gate for pods, and plans that no other client has made."""
    downloads = asyncio.Semaphore(REQUESTS_MAX)
    documents = asyncio.Semaphore(DOCUMENTS_MAX)

    async def respond(scope: Message, receive: Receive, send: Send) -> None:
        scope[SEEN_NODE] = node
        scope["headers"] = _not_as_runtime(scope["headers"])
        is_download = not scope["path"].startswith("/v2") or scope["path"].split("/")[-2] == "blobs"
        async with downloads if is_download else documents:
            await app(scope, receive, send)

    return respond


def _not_as_runtime(headers: Headers) -> Headers:
    """The node trusts its runtime to verify layers, and reports its pulls and has other nodes prepare them."""
    if is_containerd(headers) or is_overlaybd(headers):
        return [pair for pair in headers if pair[0] != b"user-agent"]
    return headers
