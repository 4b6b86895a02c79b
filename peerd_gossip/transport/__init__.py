"""Carries the messages of replication over gRPC."""

from peerd_gossip.transport.grpc_transport import GrpcTransport
from peerd_gossip.transport.outages import Outages
from peerd_gossip.transport.tls import TlsFiles

__all__ = ["GrpcTransport", "Outages", "TlsFiles"]
