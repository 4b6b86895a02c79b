"""Files by URL, from blob stores and other HTTP servers.

Requests have the client's URL, byte for byte. The client's credential is sent only to the URL's own origin. If this origin requires a login,
the client must answer the challenge itself. The node's credentials are never used for a file.
"""

from app.content.location import FileAtUrl
from app.upstream.auth import LogIns, Tokens
from app.upstream.messages import Answer, Hop, Send
from app.upstream.policy import Guard, UpstreamUrl
from app.upstream.retry import RetryBudget
from app.upstream.transport import ask


class BlobStore:
    """All files that are requested by URL."""

    def __init__(self, guard: Guard, tokens: Tokens) -> None:
        self._guard = guard
        self._tokens = tokens

    def url(self, location: FileAtUrl) -> UpstreamUrl:
        """The URL of a file. Never blocks; raises UpstreamForbidden or BadRequest."""
        return self._guard.url(location.url)

    async def ask_for_file(self, location: FileAtUrl, send: Send, budget: RetryBudget) -> tuple[Hop, Answer]:
        """Request a file with `send`, and follow redirects; raises the same errors as `exchange.ask`."""
        hop = Hop(self.url(location), location.authorization)
        log_in = LogIns(self._tokens, self._guard, budget, first=hop.url.origin, scope=None)
        return await ask(hop, send, guard=self._guard, budget=budget, log_in=log_in)
