"""Lets the nodes of a cluster share downloads: decides which node to ask for a chunk, and sends the requests.

`app.download` asks for the sources of one chunk of a blob, and tries them in order. This package chooses those sources
with two aims: upstream should send each chunk about once, and a failure in the cluster should not fail a pull.

Theory of operation
===================

No node is in charge, and nodes need not agree. Each node has its own view of the following:

    live members  The nodes that are alive according to gossip.
    holders       The nodes that probably have a chunk. The Bloom filters of gossip suggest them, and so do the
                  *bit fields* (one bit per chunk) that nodes attach to requests and responses.
    owner         The live node with the highest hash for a chunk. It decides which node downloads the chunk, but does
                  not download for others. The whole cluster has an owner for each chunk, and so has each availability
                  zone and each *cell* (a group of nodes in a large zone).
    lease         An owner's permission to take the next step: to ask the next owner or, after the last one, upstream.
                  The first node that asks becomes the *lease holder*. The lease is only in the owner's memory, and
                  never expires: after the download, the owner still refers other nodes to the lease holder. The lease
                  passes on only if its holder fails or lacks the chunk.
    ranking       The order of peers: by zone, then by recent speed per request. Peers that failed lately are left out.
    deadline      The 2 s in which a peer must respond. Peers that are silent one after the other share that time, but
                  each gets at least 0.25 s.
    delays        How late responses are in general. All timeouts grow with the delays, because a slow peer is not dead.

For each chunk, a `PeerSelector` asks holders, and then each owner. Once this node has the leases of all owners, it asks
upstream. Each reply determines the next step:

    reply      meaning                                 what the asking node does
    --------   -------------------------------------   -----------------------------------------------------------------
    the chunk                                          verifies the checksum, and becomes a holder itself
    BUSY       I have it, but upload to too many       asks the *alternates*: named nodes that have just received it
    COMING     I am fetching it, and have N bytes      asks again, as long as that number grows
    LACKS      I do not have it                        asks the next holder; a lease holder that says so loses the lease
    LEASE      from an owner: you have the lease       asks the next owner, or upstream
    TAKEN      from an owner: node X has the lease     asks node X
    none       no connection, silence or wrong bytes   counts the node as failed, and avoids it for 2 to 60 s

A *round* ends when no node is left to ask. If a node was BUSY or the chunk is COMING, another round follows after a
pause. A prefetch for which no client or node waits is postponed instead, and another chunk is tried. If no node was
BUSY and the chunk is not COMING, this node asks upstream.

If a node dies
--------------

If a holder dies, the asking node drops the incomplete chunk, and asks the next source.

If a lease holder dies, the nodes that wait for it find out; the owner does not monitor it. They notice a refused
connection at once, silence after 2 s, and a fetch without progress after 3 s. Each of them then asks the owner again,
and names the failed node. The owner trusts that report: it grants the lease to the first node, and refers the others to
the new lease holder. Upstream sends again each chunk that only the dead node had, and clients see a pause. An owner
that needs the chunk itself may get no such report, so it also ignores the lease of a node that gossip reports as dead.

If an owner dies, its leases are lost. Nodes then ask the node with the next highest hash, which grants new leases. If
three owners fail, or no node makes progress for 15 s, a node asks upstream without a lease.

So a failure, or a difference between views, costs time and extra copies of some chunks. If no source sends bytes and no
peer replies for `--mirror-timeout` before a blob's first byte, containerd gets an error, and pulls that blob from the
registry.

If all holders are slow
-----------------------

A node whose download rate from all peers stays low asks for the blob's *failover* lease, which one node has at a time.
With that lease, the node tries upstream, and fetches the rest of the blob from there if upstream is much faster. The
other nodes then get the chunks from that node, as from any other holder.

If a node is new
----------------

A new node knows no peers, so it would ask upstream for everything. Therefore its first requests wait until gossip has
searched for members and their filters have arrived: for 3 s at most, or up to 10 s if the node is short of CPU time. If
the search finds no other node, the wait ends with the search. A peer may get a request from the new node before it has
learned of that node. The peer then looks for new members at once, and holds the request for up to a second.

The new node also becomes the owner of some chunks. It knows none of their earlier leases, and the other nodes do not
all learn of it at the same moment. So for 10 s, a node that gets a lease from the new owner also needs a lease from the
*former owner*. Nodes that do not know the new node yet still ask the former owner, so this prevents a second download.

The modules
-----------

    `policy`                 chooses the sources, without I/O; the simulation in `bench` runs the same code
    `swarm`                  turns the selector's steps into candidates, the sources that `app.download` tries
    `client`, `server`       are the two sides of the requests between nodes, which `protocol` specifies
    `routes`                 creates the routes that exchange small documents
    `failover`               sends the requests of a failover
    `access_traces`          lets a node fetch a blob in the order in which a program has read it on a peer
    `joining`, `advertiser`  connect the node to gossip
    `first_requests`         holds a new node's requests until gossip knows what the other nodes have
"""
