"""Makes a node patient with its peers, for the few tests whose subject an expired timeout would change.

A node gives up on a silent peer after one to three seconds, and then asks upstream. That is right in a cluster, but a
test's peer is silent for as long whenever it gets no CPU time. A test of a count or a source, such as "upstream sent
one copy" or "the image came from a peer", would then fail. Such a test starts its nodes with `nodes.PATIENT`. All other
nodes have the product's timeouts.

A patient node waits for its peers as long as it would in an overloaded cluster, and never takes one for slow. A stopped
or killed peer is still noticed at once, because its port refuses connections. Nor does a patient node measure its own
waits for CPU time, which would replace the causes in its pull records, add a finding, and make it step aside.

The fork server imports this module by its file name, so it imports nothing from `tests`.
"""

import pkgutil

OPTION = "--patient"
"""The fork server removes this option from a node's command. The executable rejects it."""

SECONDS = 20.0

_WAITS_FOR_PEERS = (
    "app.peer_rpc.access_facts:RESPONSE_SECONDS",
    "app.access.records.replication:DENIAL_SECONDS",
    "app.keep.keeper_versions:ASK_AND_CHECK_SECONDS",
    "app.keep.keeper_versions:ASK_SECONDS",
    "app.swarm.swarm:LEASES_SECONDS",
)
"""The timeouts that do not grow with `Delays.timeout`."""


def make_patient() -> None:
    """Replace the timeouts for peers in this process. Raises AttributeError if the product has renamed one."""
    for name in _WAITS_FOR_PEERS:
        _replace(name, SECONDS)
    _replace("app.swarm.policy.delays:Delays.timeout", lambda _self: SECONDS)
    _replace("app.swarm.policy.delays:Delays.is_overloaded", lambda _self: False)
    _replace("app.swarm.failover:_may_fail_over", lambda _content, _demand: False)
    _replace("app.pull_tracker.watch:read_cpu", lambda: None)


def _replace(name: str, value: object) -> None:
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    pkgutil.resolve_name(name)
    setattr(pkgutil.resolve_name(f"{module}:{owner}"), attribute, value)
