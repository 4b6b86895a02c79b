"""Credential helpers: programs that return the password for a registry, such as `docker-credential-ecr-login`.

This module implements their protocol (docker/docker-credential-helpers), and caches each result for CACHE_SECONDS.
Tokens of cloud registries are valid for hours, so they are replaced well before they expire.
"""

import json
import logging
import shutil
import threading
import time
from collections.abc import Callable, Mapping

from cachetools import TTLCache, cached

from app.upstream.auth.programs import ProgramFailed, output_of

_log = logging.getLogger(__name__)

CACHE_SECONDS = 60.0
RUN_SECONDS_MAX = 10.0
_SERVERS_MAX = 1000
# The output of a helper, with exit status 1, for a registry without a password.
_NOT_FOUND = b"credentials not found"
# The user name that marks an identity token instead of a password.
_IDENTITY = "<token>"


class CredentialHelpers:
    """Runs credential helpers, one at a time, and caches their results. Calls block, so make them in a thread."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._run = cached(TTLCache(_SERVERS_MAX, CACHE_SECONDS, clock))(_run)
        self._lock = threading.Lock()

    def get(self, name: str, server: str) -> Mapping[str, str] | None:
        """Return the credential that the helper `name` has for `server`, in the form of an entry of Docker's `auths`.

        Returns None if the helper has no credential for `server`, or if it fails. A failure is logged.
        """
        with self._lock:
            return self._run(name, server)


def program(name: str) -> str:
    """Return the file name of the program for the credential helper `name`."""
    return f"docker-credential-{name}"


def is_installed(name: str) -> bool:
    """Return whether the program of the helper `name` is in PATH. A name that contains a slash is never accepted."""
    return "/" not in name and shutil.which(program(name)) is not None


def _run(name: str, server: str) -> Mapping[str, str] | None:
    if not is_installed(name):
        _log.warning("no credential for %s: %s is not in PATH", server, program(name))
        return None
    try:
        output = output_of([program(name), "get"], server.encode(), {}, RUN_SECONDS_MAX)
    except ProgramFailed as failure:
        if _NOT_FOUND not in failure.output:
            advice = "run it by hand with this name on standard input"
            _log.warning("no credential for %s: %s get %s; %s", server, program(name), failure, advice)
        return None
    try:
        document = json.loads(output)
        username, secret = str(document["Username"]), str(document["Secret"])
    except ValueError, KeyError, TypeError:
        _log.warning("no credential for %s: %s get prints no Username and Secret", server, program(name))
        return None
    return {"identitytoken": secret} if username == _IDENTITY else {"username": username, "password": secret}
