"""Keeps a record of each of containerd's pulls: how long it took, where its layers came from, and what it waited for.

Theory of operation
===================

containerd announces neither the start of a pull nor its failure. The node (this peerd) infers pulls from four
observations:

    requests   what containerd asks this node for. A pull begins with a HEAD for its manifest.
    listings   containerd's images and blobs, with the times at which it stored them. A pull ends by storing its image,
               even if containerd had the image already.
    leases     a pull holds one of containerd's leases from before its first request until it ends. The lease stays
               behind if containerd or its client is killed, so leases from before containerd's start are ignored.
    downloads  when containerd last wrote to each unfinished layer, including layers that bypass the node.

A pull is in one of these states:

    state     event                                                              next state
    -------   ----------------------------------------------------------------   ---------------------------
    (none)    containerd sends a request that belongs to no open pull            open
              a listing has a new image from a registry, and no pull is open     as if it had been open
    open      a listing shows that its image was stored                          complete, or unread
              it is gone, and a later listing has no image                       failed, abandoned or unknown
    unread    a client asks the node for one of the layers                       complete, with lazy bytes
              no client does within 20 s                                         complete, with bypassed bytes

A pull is *gone* if it has had no request and no download for a while: for two seconds if it has no lease, for half a
minute in the middle of a layer (five minutes if the node has sent containerd an error), and otherwise for an hour. Its
total duration does not matter.

*Unread* means that the image has new layers which containerd has left to a lazy snapshotter. The snapshotter may have
downloaded them by itself, or may read them through the node when the container starts.

There are four rules:

1. Overlapping pulls of one name are one pull, because containerd downloads each layer once.
2. A request for a blob names no image, so it counts for all open pulls of its repository. A pull that has been silent
   for half a minute is left out if the repository has an active pull. The silent pull is unpacking or dead, and other
   pulls' requests must not keep it open.
3. Each byte of a layer counts once, for the first pull that ends with that layer. The byte came from the node if the
   node sent it, or prepared it (unpacked it before the pull). Otherwise, it counts as bypassed if containerd stored it
   during the pull, and as present if containerd had it before. The reported savings and bypasses are sums of these
   bytes.
4. Time is sampled. Each interval is divided equally among the pull's open requests, and charged to what each request
   waits for. Time in which no request waits is charged to containerd, unless containerd is working without the node:
   before its first request, after an error, or until it has stored a layer that bypassed the node. Such time is
   unobserved, and has no known cause. A node that is short of CPU time makes every source seem slow. So while requests
   are open, the time in which the node is starved (`app.concurrency.cpu_time`) is charged to its CPU time instead.

Other packages follow these states instead of observing containerd (`Pulls.follow_work`). `app.prepare` tells other
nodes how far a pull is, and `app.cache.transit` postpones copying layers while pulls are active. A pull that never asks
the node is seen only at its end, so unpacking in the background also looks at containerd's snapshots before it starts.

The modules
-----------

    pure   `record` is the result, `tracker` has the states, `served_bytes` rule 3, and `open_pull` rules 2 and 4
           `commands` has the much simpler pulls of `peerd pull`, which are only listed
    I/O    `watch` connects them to the routes, to containerd, to the clock, and to the log and the metrics
"""
