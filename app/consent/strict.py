"""The gate for `--consent upstream`: neither records nor other nodes count, only this node's own recent answers."""

from typing import Any, TypeVar

from app.consent.formats import Reach, Report
from app.consent.gate import Gate
from app.consent.memory import Granted
from app.consent.rule import ANONYMOUS, Identity, Verdict
from app.consent.subject import Subject, Version
from app.content.key import ContentKey
from app.content.source import Delegate
from app.errors import PeerdError, UpstreamRefused

T = TypeVar("T")

REFUSED_SECONDS = 30.0
"""How long a refusal is repeated."""

PUBLIC_SECONDS = 3600.0
"""How long public content is served in an outage."""


class StrictGate(Gate):
    """Asks upstream about public content too, and with the client's credential first."""

    def _is_anonymous_last(self, subject: Subject[Any]) -> bool:  # noqa: ARG002
        return True

    def _remembered(self, subject: Subject[T], identity: Identity) -> Version[T] | None:
        return self._recently_granted(subject, identity)

    async def _public_at_nodes(self, subject: Subject[T], delegate: Delegate) -> Version[T] | None:  # noqa: ARG002
        return None

    def _recent_refusal(self, subject: Subject[Any], identity: Identity) -> PeerdError | None:
        """Not a 404, because the content may be pushed at any moment."""
        decision = self._memory.get(subject, identity, min(self.ttl_seconds, REFUSED_SECONDS))
        return decision if isinstance(decision, UpstreamRefused) else None

    async def _record_grant(self, subject: Subject[T], identity: Identity, version: Version[T]) -> None:
        """Consent stays in memory."""

    async def _record_refusal(
        self, subject: Subject[T], identity: Identity, reach: Reach, key: ContentKey | None
    ) -> None:
        """So do refusals."""

    async def _report(self, subject: Subject[Any], key: ContentKey) -> Report:  # noqa: ARG002
        return Report()

    async def _verdict(
        self,
        subject: Subject[T],
        identity: Identity,
        version: Version[T],
        _report: Report,
        *,
        is_deleted: bool,  # noqa: ARG002
    ) -> Verdict | None:
        seconds = max(self.ttl_seconds, PUBLIC_SECONDS) if identity == ANONYMOUS else self.ttl_seconds
        granted = self._memory.get(subject, identity, seconds)
        return Verdict(granted.size) if isinstance(granted, Granted) and granted.key == version.key else None
