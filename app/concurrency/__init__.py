"""Helpers for concurrency: background tasks, thread pools, buffers, fair limits, shared requests, and CPU time."""
