"""Membership engines: they find out which nodes are alive. Both have the same interface.

`SerfMembership` uses a Serf agent (SWIM with Lifeguard) and suits clusters of any size. `StaticMembership` greets the
nodes of a list or of a DNS name, and all nodes that these know. It suits a laptop and up to a few dozen nodes.
"""
