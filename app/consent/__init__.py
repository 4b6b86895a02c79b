"""Consent: a client gets from peerd what upstream would give it. docs/security.md states the rule.

`gate` applies the rule to all content, in front of every source. `subject` has its inputs and outputs. `access`
describes blobs, manifests and files to it, with `authorities`, and `app.hub` models. `rule` has the decisions without
I/O. Upstream's answers are in `memory` for a short time, and in `records` on disk; `ledger` combines
those of several nodes. `outages` decides how long to wait for an answer. `strict` is the gate for `--consent upstream`.
`formats` has what is stored or sent.
"""
