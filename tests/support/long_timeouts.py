"""Makes the nodes of tests patient with each other, so that a busy machine changes no verdict.

A node gives up on a silent peer after one to three seconds, and then asks upstream. That is right in a cluster, but a
test's peer is silent for as long whenever it gets no CPU time. So each node that `forked.py` starts waits for its peers
as long as it would in an overloaded cluster, and never takes one for slow. A stopped or killed peer is still noticed at
once, because its port refuses connections. Nor does such a node measure its own waits for CPU time, which would replace
the causes in its pull records and add a finding.

Tests of the time-outs themselves use the fixture `real_timeouts`. They assert only what holds whenever a time-out
expires: bytes, statuses and access. tests/search/histories proves copies and deadlines on a virtual clock. In
`make soak`, which has the machine for itself, all nodes have the product's time-outs.

The fork server imports this module by its file name, so it imports nothing from `tests`.
"""

import pkgutil
from functools import partial

REAL_TIMEOUTS = "TESTS_REAL_TIMEOUTS"
"""A node with this environment variable keeps the product's time-outs."""

SECONDS = 20.0

_WAITS_FOR_PEERS = (
    "app.peer_rpc.request_collapsing:POLL_SECONDS_MAX",
    "app.peer_rpc.replaced_files:WAIT_SECONDS",
    "app.peer_rpc.access_reports:RESPONSE_SECONDS",
    "app.access.records.replication:DENIAL_SECONDS",
    "app.keep.replica_versions:ASK_AND_CHECK_SECONDS",
    "app.keep.replica_versions:ASK_SECONDS",
    "app.swarm.swarm:LEASES_SECONDS",
    "peerd_gossip.node:FILTER_S",
)
"""The time-outs that do not grow with `Delays.timeout`."""


def make_patient() -> None:
    """Replace the time-outs for peers in this process. Raises AttributeError if the product has renamed one."""
    for name in _WAITS_FOR_PEERS:
        _replace(name, SECONDS)
    _replace("app.swarm.policy.delays:Delays.timeout", lambda _self: SECONDS)
    _replace("app.swarm.policy.delays:Delays.is_overloaded", lambda _self: False)
    _replace("app.swarm.failover:_may_fail_over", lambda _content, _want: False)
    _replace("app.pull_tracker.watch:read_cpu", lambda: None)

    membership = pkgutil.resolve_name("peerd_gossip.membership.static")
    timing = membership.StaticTiming(answer_s=SECONDS / 2, failed_after_s=SECONDS)
    _replace("app.swarm.joining:StaticMembership", partial(membership.StaticMembership, timing=timing))


def _replace(name: str, value: object) -> None:
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    pkgutil.resolve_name(name)
    setattr(pkgutil.resolve_name(f"{module}:{owner}"), attribute, value)
