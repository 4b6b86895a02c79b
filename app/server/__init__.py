"""The HTTP servers of a node, from binding their sockets to finishing the last responses at shutdown.

A *listener* is one listening socket with its connections. To *drain* a listener is to accept no further connections,
and to let its responses finish within a time limit.

* `sockets` binds the sockets, and `handover` passes them to the next process at a restart.
* `build` starts a listener on each socket. `listener` and `limits` have what all listeners share.
* `for_clients` serves clients with uvicorn. `exchange` and `copying` send cached files to them, and `restricted` limits
  what they may request. `tls_transport` encrypts the connections of containerd.
* `for_peers` is a small HTTP server with mutual TLS for other nodes. It uses `certificates` and `rejections`.
* `messages` has peerd's extensions of ASGI.
"""
