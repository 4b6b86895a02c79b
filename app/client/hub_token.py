"""Finds the user's token for model hubs where `huggingface_hub` looks for it."""

import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path
from string import Template

from app.errors import BadRequest

log = logging.getLogger(__name__)

_TOKEN = re.compile(r"[\x21-\x7e]+")


def hub_authorization(environment: Mapping[str, str]) -> str | None:
    """The `Authorization` for a hub; None without a token. Raises BadRequest, which never quotes the token."""
    if environment.get("HF_HUB_DISABLE_IMPLICIT_TOKEN", "").upper() in ("1", "ON", "YES", "TRUE"):
        return None
    place = "HF_TOKEN" if environment.get("HF_TOKEN") else "HUGGING_FACE_HUB_TOKEN"
    if not (token := environment.get(place, "").strip()):
        path = _token_path(environment)
        try:
            place, token = str(path), path.read_text(errors="replace").strip()
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            reason = f"cannot read the hub's token from {path}: {error.strerror}"
            if environment.get("HF_TOKEN_PATH"):
                raise BadRequest(reason) from error
            log.warning("%s; continuing without a token", reason)
            return None
    if token and not _TOKEN.fullmatch(token):
        raise BadRequest(f"the token in {place} has spaces or other invalid characters")
    return f"Bearer {token}" if token else None


def _token_path(environment: Mapping[str, str]) -> Path:
    home = environment.get("HF_HOME") or f"{environment.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    text = environment.get("HF_TOKEN_PATH") or f"{home}/token"
    return Path(os.path.expanduser(Template(text).safe_substitute(environment)))  # noqa: PTH111 -- raises no error
