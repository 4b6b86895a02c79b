"""Carries the messages of replication over gRPC."""
