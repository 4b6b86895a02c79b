"""The names under which a URL is shown. Any part of a path may be a secret, as in `/t/TOKEN/file` or `/s/TOKEN`."""

import hashlib
from urllib.parse import urlsplit

_ID_DIGITS = 8


def hidden_path(path: str) -> str:
    """Return a short ID that stands for a URL's path, such as `/…3f9a1c2e`."""
    if path in ("", "/"):
        return path
    return "/…" + hashlib.sha256(path.encode(errors="surrogatepass")).hexdigest()[:_ID_DIGITS]


def public_name(url: str) -> str:
    """Return the name for logs, errors and lists, such as `https://host/…3f9a1c2e`."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{hidden_path(parts.path)}"


def exact_name(url: str) -> str:
    """Return the URL with its whole path, but without user, password and query.

    This name is only for a client that has sent the URL itself, or has proved that it can read the node's key.
    """
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def in_message(url: str) -> str:
    """Return `public_name`, followed by `?…` if the URL has a query."""
    return public_name(url) + ("?…" if urlsplit(url).query else "")
