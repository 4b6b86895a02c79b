"""Responses to other nodes."""

from app.swarm.server.members_only import MembersOnly
from app.swarm.server.peer_listener import PeerListener

__all__ = ["MembersOnly", "PeerListener"]
