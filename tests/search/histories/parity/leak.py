"""What a forged foreign layer has left in the cache of a node that has run an old release."""

import hashlib
import json
from pathlib import Path

from app.cache.layout import write_whole


def store_leak(cache: Path, digest: str, size: int) -> None:
    """Record that a layer is public, and remove the marks by which a later release would skip its migration."""
    identity = hashlib.sha256(digest.encode()).hexdigest()
    record = {"is_private": True, "grants": {"public": size}}
    write_whole(cache / "v2/consent" / identity[:2] / f"{identity}.json", json.dumps(record))
    for mark in cache.glob("v2/.*.json.*"):
        mark.unlink()
