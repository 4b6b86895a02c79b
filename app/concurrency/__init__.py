"""Helpers for concurrency: tasks, thread pools, buffers, fair limits, shared requests, timeouts, backoff and CPU time.

`response_outcome` tells a response that its client has cancelled from one that has failed.
"""
