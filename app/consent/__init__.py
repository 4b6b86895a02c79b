"""Consent: a client gets from peerd what upstream would give it. docs/security.md states the rule.

`gate` applies the rule to all content, in front of every source. `subject` has its inputs and outputs. `access`
describes blobs, manifests and files to it, with `authorities`, and `app.hub` models. `rule` has the decisions without
I/O. Upstream's answers are in `memory` for a short time, and in `records` and `refusals` on disk; `ledger` combines
those of several nodes. `outages` decides how long to wait for an answer. `strict` is the gate for `--consent upstream`.
"""

from app.consent.access import Access, Staleness
from app.consent.gate import Gate
from app.consent.ledger import Ledger
from app.consent.outages import Outages
from app.consent.records import Records
from app.consent.rule import ANONYMOUS, Identity, Mode, Report, Standing
from app.consent.strict import StrictGate
from app.consent.subject import Authority, Inconclusive, Subject, Version

__all__ = [
    "ANONYMOUS",
    "Access",
    "Authority",
    "Gate",
    "Identity",
    "Inconclusive",
    "Ledger",
    "Mode",
    "Outages",
    "Records",
    "Report",
    "Staleness",
    "Standing",
    "StrictGate",
    "Subject",
    "Version",
]
