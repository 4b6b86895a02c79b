"""Requests to other nodes."""

from app.swarm.client.peer_client import Declined, PeerClient, Unreachable
from app.swarm.client.peers import ASKED_MAX, ChunkRequest, Members, Peers
from app.swarm.client.race import PeerOffer
from app.swarm.client.remote_operations import RemoteNodes

__all__ = [
    "ASKED_MAX",
    "ChunkRequest",
    "Declined",
    "Members",
    "PeerClient",
    "PeerOffer",
    "Peers",
    "RemoteNodes",
    "Unreachable",
]
