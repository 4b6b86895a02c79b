"""Sends requests to upstreams: short ones on the event loop, transfers of files in threads."""
