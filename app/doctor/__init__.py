"""Checks a node as an operator would, and suggests fixes (`peerd doctor`).

`observe` collects facts from this machine, containerd and the node. `checks` are pure functions from facts to findings,
so that each known fault can be a test. In each class of facts, `error` is the system's reason why something is unknown.
"""

from app.doctor.finding import Finding, Severity

__all__ = ["Finding", "Severity"]
