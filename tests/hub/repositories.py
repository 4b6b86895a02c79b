"""The files and tokens of a small repository, and how to read its documents."""

import json
import random
from typing import Any

from tests.support.nodes import Node

FILES = {"config.json": b"{}", "a b/c.txt": b"c", "a b/d/e.txt": b"e", "w.bin": random.Random(37).randbytes(200_000)}
RIGHT, WRONG = {"Authorization": "Bearer hf_right"}, {"Authorization": "Bearer hf_wrong"}
ACCEPTED = frozenset({"hf_right"})

ALWAYS_ASKING = ("--tag-ttl=0s", "--consent-ttl=0s")
"""The options of nodes that ask the hub for each request."""


def document(node: Node, target: str, headers: dict[str, str] | None = None) -> Any:
    reply = node.ask(f"/hf/api/models/{target}", headers=headers)
    assert reply.status == 200, reply.body
    return json.loads(reply.body)
