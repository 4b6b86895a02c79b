"""The token that peerd gives containerd in exchange for a pull secret (decision 0023).

The token contains the secret, and grants nothing by itself. So peerd need not remember the tokens that it has issued,
and the next peerd process can read the token too. That matters because containerd 1.6 never renews a token during a
request. So peerd must also read the tokens of the last release (docs/development/design.md, Formats).
"""

import re
from dataclasses import dataclass, field
from typing import Final, Self

_AUTHORIZATION: Final = re.compile(r"Bearer peerd\.([0-9a-f]+)\.((?:[2-7][0-9a-f])*)\.([A-Za-z0-9+/]*=*)(\.retry)?")


@dataclass(frozen=True, slots=True)
class PullToken:
    """A bearer token that contains a pull secret. It must be protected like the password in it.

    Attributes:
        nonce: hexadecimal digits that differ in each token, so that each new token makes peerd log in at the registry
            again, as containerd would without peerd.
        registry: the only registry that may get the secret.
        basic: the secret as an `Authorization` header, or None for a pod without a secret. An identity token has an
            empty user name, as in containerd.
        is_retry: whether containerd has already tried this pull with another token, first at peerd and then directly at
            the registry, and has failed at both.
    """

    nonce: str
    registry: str
    basic: str | None = field(repr=False)
    is_retry: bool = False

    @classmethod
    def of(cls, authorization: str | None) -> Self | None:
        """Return the pull token in an `Authorization` header, or None if the header has none."""
        if (match := _AUTHORIZATION.fullmatch(authorization or "")) is None:
            return None
        nonce, registry, pair, retry = match.groups()
        return cls(nonce, bytes.fromhex(registry).decode(), f"Basic {pair}" if pair else None, retry is not None)

    @property
    def text(self) -> str:
        """The token as it follows `Bearer` in the header."""
        pair = (self.basic or "").removeprefix("Basic ")
        return f"peerd.{self.nonce}.{self.registry.encode().hex()}.{pair}{'.retry' if self.is_retry else ''}"


def unwrapped(authorization: str | None) -> str | None:
    """Return the pull secret if the `Authorization` header has a pull token, and otherwise the header itself.

    If the token contains no secret, the header is returned too, so that the request does not count as anonymous.
    """
    token = PullToken.of(authorization)
    return token.basic if token and token.basic else authorization
