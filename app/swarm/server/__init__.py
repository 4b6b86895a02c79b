"""Responses to other nodes."""

from app.swarm.server.instruction_routes import InstructionRoutes
from app.swarm.server.members_only import MembersOnly
from app.swarm.server.peer_listener import PeerListener

__all__ = ["InstructionRoutes", "MembersOnly", "PeerListener"]
