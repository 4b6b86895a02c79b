"""Traffic and refused messages of a node's gossip connections."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class TransportCounters:
    """Payload bytes, without the overhead of HTTP/2 and TLS."""

    bytes_sent: int = 0
    bytes_received: int = 0
    frames_dropped: int = 0
    refused: dict[str, int] = field(default_factory=dict)  # by reason

    def refuse(self, reason: str) -> None:
        """Count a refused message."""
        self.refused[reason] = self.refused.get(reason, 0) + 1
