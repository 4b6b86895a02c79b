"""Sends content as HTTP responses: ranges, conditions, and a short path for repeated requests."""

from app.routes.responses.clients import (
    asks_registry_next,
    falls_back,
    is_containerd,
    is_ollama,
    logs_in,
    mirrors_any_registry,
)
from app.routes.responses.conditions import (
    if_match_holds,
    if_modified_since_holds,
    if_none_match_holds,
    if_range_holds,
    if_unmodified_since_holds,
)
from app.routes.responses.http_range import parse_range
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.routes.responses.sending import CACHE_STATUS, FoundContent, Opener
from app.routes.responses.shortcut import Shortcut

__all__ = [
    "CACHE_STATUS",
    "FoundContent",
    "MirrorTimeout",
    "Opener",
    "Shortcut",
    "asks_registry_next",
    "falls_back",
    "if_match_holds",
    "if_modified_since_holds",
    "if_none_match_holds",
    "if_range_holds",
    "if_unmodified_since_holds",
    "is_containerd",
    "is_ollama",
    "logs_in",
    "mirrors_any_registry",
    "parse_range",
]
