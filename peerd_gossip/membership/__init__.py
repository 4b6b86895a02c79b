"""Membership engines: they find out which nodes are alive. Both have the same interface.

`SerfMembership` uses a Serf agent (SWIM with Lifeguard) and suits clusters of any size. `StaticMembership` greets the
nodes of a list or of a DNS name, and all nodes that these know. It suits a laptop and up to a few dozen nodes.
"""

from peerd_gossip.membership.interface import Greeter, Membership, Report
from peerd_gossip.membership.serf import SerfMembership
from peerd_gossip.membership.serf_agent import SerfConfig, read_key, read_rpc_token
from peerd_gossip.membership.static import StaticMembership

__all__ = [
    "Greeter",
    "Membership",
    "Report",
    "SerfConfig",
    "SerfMembership",
    "StaticMembership",
    "read_key",
    "read_rpc_token",
]
