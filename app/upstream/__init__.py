"""Requests to upstreams (OCI registries, model hubs and any HTTP server) for content that no peer has.

`source.UpstreamSource` is the entry point. Each request passes the guard in `policy`, which decides which hosts are
allowed and returns the addresses to connect to. `transport` sends the request, `auth` logs in, `retry` decides whether
to repeat the request, and `hosts` records how each host is doing.

A request on behalf of a pod under `/v2` or `/blobs` is sent without the node's credentials, and without the headers and
client certificates from containerd's `hosts.toml`. `--pod-hosts` must list the host or registry that the pod names. It
must also list each mirror, redirect target and token server that the request reaches. A registry cannot redirect such a
request to a private host unless an option allows that host. What this package remembers for pods, such as tokens and
the targets of redirects, is cached separately from what it remembers for other clients.
"""
