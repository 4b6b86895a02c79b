"""Keeps the HTTP libraries from logging secrets. Secrets in peerd's own messages are removed by `app.observability.logs`."""

import logging

# httpcore logs headers at DEBUG, httpx each request at INFO, and urllib3, which the client for Kubernetes uses, whole URLs
# in a WARNING about headers.
_LIBRARIES = ("httpcore", "httpx", "urllib3")


def silence_libraries() -> None:
    """Let the libraries log nothing but critical errors, whatever the level of the root logger."""
    for name in _LIBRARIES:
        logging.getLogger(name).setLevel(logging.CRITICAL)
