"""What each value of `--consent` means."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from app.errors import PeerdError, UpstreamRefused


class Mode(StrEnum):
    """The values of `--consent`."""

    CLUSTER = "cluster"
    AUTO = "auto"
    UPSTREAM = "upstream"


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The defaults are those of `auto`.

    Attributes:
        guards_digests: whether a request by digest needs consent. If not, old tags are open in an outage too.
        checks_each_signature: whether upstream must accept each signature of a URL, or one stands for all.
        uses_records: whether records and other nodes count. If not, only this node's own recent answers do.
        uses_node_credential: whether clients may use `--registry-auth`.
        accepts_any_host: whether a host that no option names can consent to a digest, for bytes that it sends itself.
        asks_anonymously_first: whether that request comes before the client's credential, unless it was refused before.
        repeated_refusals: the answers that are repeated without a request, for `repeat_seconds`. Clients retry at once,
            but new rights should take effect soon.
        repeats_for_names: whether also for a URL or a model, and not only for a digest.
    """

    guards_digests: bool = True
    checks_each_signature: bool = True
    uses_records: bool = True
    uses_node_credential: bool = True
    accepts_any_host: bool = True
    asks_anonymously_first: bool = True
    repeated_refusals: type[PeerdError] = PeerdError
    repeat_seconds: float = 2.0
    repeats_for_names: bool = False


POLICIES: Final = {
    Mode.AUTO: Policy(),
    Mode.CLUSTER: Policy(guards_digests=False, checks_each_signature=False),
    Mode.UPSTREAM: Policy(
        uses_records=False,
        uses_node_credential=False,
        accepts_any_host=False,
        asks_anonymously_first=False,
        repeated_refusals=UpstreamRefused,  # Not a 404, because the content may be pushed at any moment.
        repeat_seconds=30.0,
        repeats_for_names=True,
    ),
}
