"""Requests to other nodes."""

from app.swarm.client.connections import NotThere
from app.swarm.client.peer_client import Declined, PeerClient
from app.swarm.client.peers import ASKED_MAX, Members, PeerOffer, Peers
from app.swarm.client.race import ChunkRequest
from app.swarm.client.remote_operations import RemoteNodes

__all__ = [
    "ASKED_MAX",
    "ChunkRequest",
    "Declined",
    "Members",
    "NotThere",
    "PeerClient",
    "PeerOffer",
    "Peers",
    "RemoteNodes",
]
