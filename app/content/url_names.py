"""The names under which a URL is shown. Any part of a URL may be a secret, even a folder: `/t/TOKEN/channel/file`."""

import re
from urllib.parse import urlsplit

# Some servers take a whole path as one segment, with escaped slashes.
_FOLDERS = re.compile(r"\A(?:/|%(?:25)*2f).*(?:/|%(?:25)*2f)", re.IGNORECASE | re.DOTALL)
_PARAMETERS = re.compile(r";|%(?:25)*3b", re.IGNORECASE)


def last_segment(path: str) -> str:
    """Return a URL's path with `…` in place of its folders, and without parameters such as `;jsessionid=…`."""
    return _PARAMETERS.split(_FOLDERS.sub("/…/", path), 1)[0]


def public_name(url: str) -> str:
    """Return the name for logs, errors and lists, such as `https://host/…/file`."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{last_segment(parts.path)}"


def exact_name(url: str) -> str:
    """Return the URL with its whole path, but without user, password and query.

    This name is only for a client that has sent the URL itself, or has proved that it can read the node's key.
    """
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def in_message(url: str) -> str:
    """Return `public_name`, followed by `?…` if the URL has a query."""
    return public_name(url) + ("?…" if urlsplit(url).query else "")
