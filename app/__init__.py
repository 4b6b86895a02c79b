"""peerd: a peer-to-peer cache for container images, files and models."""

__version__ = "0.9.0"
