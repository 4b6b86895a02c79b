"""How containerd responds to a challenge."""

import json
import re
from collections.abc import Awaitable, Callable
from urllib.parse import urlencode

from tests.search.histories.upstream import Reply

Get = Callable[[str, str | None], Awaitable[Reply]]
"""Requests a URL, with an `Authorization` or without."""


async def authorization_after(challenged: Reply, secret: str | None, repository: str, get: Get) -> str | None:
    """Return the `Authorization` for the next request, or None if the login fails.

    A token server gives a new token to each pull, also to one without a secret. A secret that is a token is sent as is.
    """
    challenge = challenged.headers.get("WWW-Authenticate", "")
    if not challenge:
        return None
    if not challenge.startswith("Bearer") or (secret or "").startswith("Bearer"):
        return secret
    fields = dict(re.findall(r'(\w+)="([^"]*)"', challenge))
    query = urlencode({"scope": f"repository:{repository}:pull", "service": fields.get("service", "")})
    reply = await get(f"{fields['realm']}{'&' if '?' in fields['realm'] else '?'}{query}", secret)
    return f"Bearer {json.loads(reply.body)['token']}" if reply.status == 200 else None
