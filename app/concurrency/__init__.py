"""Helpers for concurrency: tasks, thread pools, buffers, fair limits, shared requests, timeouts and CPU time."""
