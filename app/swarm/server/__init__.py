"""Responses to other nodes."""

from app.swarm.server.instruction_routes import instruction_routes
from app.swarm.server.members_only import MembersOnly
from app.swarm.server.peer_listener import PeerListener

__all__ = ["MembersOnly", "PeerListener", "instruction_routes"]
