"""Prepares images: makes containerd unpack new versions of this node's images before the kubelet pulls them.

docs/rolling-updates.md is the manual. `app.keep` uses the same `Unpacker` for list entries with `unpack`.

Theory of operation
===================

The package works with three things:

    notice     A request that the first node to pull a new version sends to each node that has an older one.
               The node prepares the version only if one of its containers uses the repository.
    version    An image that this node has heard of. It is *tentative* until some node's containerd has all of it.
    lease      Stops containerd from deleting the snapshots and blobs of one image. It expires unless it is renewed.

It follows four rules:

1. Preparing never asks upstream, and creates no image in containerd. So the kubelet still pulls the image, and access
   is checked as for any other pull.
2. During the first pull, other nodes request only the bytes that the first node has advertised as received. So these
   requests do not make the first node fetch anything extra.
3. A pull by this node's containerd has priority. Downloading and unpacking pause during such a pull, and resume
   afterwards.
4. Unpacking begins only if the image is expected to fit above the disk's reserve of free space. If free space falls
   below the reserve anyway, unpacking stops and snapshots are deleted: first the snapshots of prepared images, and then
   the snapshots of kept images.

Versions do not wait for each other, except that containerd unpacks one layer at a time. Each version is in one of these
states:

    state        event                                                       next state
    ----------   ---------------------------------------------------------   -----------------------------------
    unpacking    all layers have their snapshots, or containerd has pulled   ready
                 an error that a retry may avoid, such as a full disk        failed, and after a pause unpacking
                 this node can never unpack it (`Unsuitable`)                skipped
    ready        its snapshots are lost before the pull                      unpacking
    any          it is tentative, and no node has been pulling it for 5 s    given up
                 an hour has passed, or four newer ones wait for a pull      given up

The lease of a version is deleted when the version is given up, or when containerd has pulled it. A restart forgets all
versions. After a restart, the existing snapshots of kept images get new leases before any other work on these images.
The leases of the previous process are deleted two minutes after the first check of all kept copies has ended.

The modules
-----------

    which images   `next_versions` sends and receives notices. `own_pulls` advertises the progress of local pulls.
    the work       `preparer` runs a task for each version, `unpacking` manages the snapshots and leases, and
                   `image_copy` gets the bytes from other nodes.
    decisions      `layers` says what is unpacked and whether it fits. `idle_scheduler` says when work may run.
    protocol       `formats` has the advertisements.
"""
