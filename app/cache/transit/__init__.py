"""Keeps a layer that containerd pulls from being written to the disk twice (docs/development/decisions/0019).

Theory of operation
===================

containerd writes a layer to a file from its first byte to its last, and renames that file when it is complete. From
containerd's request until the cache has no more use for that file, the layer is *in transit*. Its chunks are fetched,
counted, advertised and evicted like any others. But their bytes may be outside the entry's data file
(`Entry.elsewhere`): in containerd's file, or in the *window*, a limited number of chunks in memory. A chunk moves as
follows:

- A new chunk is fetched into the window. If the window is full, the chunk goes to the data file, and stays there.
- Once containerd's file has the chunk, the chunk is served from that file, and its memory is freed. The file may have
  other bytes, so the chunk then counts as unchecked: it is hashed if it is needed again. If the pull is repeated,
  the chunk is served from containerd's new file. An evicted chunk returns to the cache in the same way.
- If containerd disconnects, or writes nothing for 30 s, the chunks in the window are written to the data file.
- When containerd lists the image and peerd shares it, containerd's blob replaces the whole entry.
- Otherwise the chunks in containerd's file are copied to the data file, if the cache has room. This happens once
  containerd has deleted its file and the node is calm, and at the latest ten minutes after the pull.
- If the layer becomes kept content (listed in `peerd.keep`), all its chunks are copied to the data file.

`app.pull_tracker` reports which pulls are downloading or unpacking, however long they take. The node is *calm* if no
pull has been active for ten seconds.

A client does not wait for room in the window: a chunk that does not fit goes to the data file, and so is written twice.
But prefetching pauses while the window is nearly full and containerd is slower than the network. Each time a client
advances, peerd looks at the size of containerd's file, frees the stored chunks, and lets prefetching continue.

containerd deletes its file after a cancelled pull, and after each pull if it discards layers. peerd still has the file
open, so its bytes stay on disk. Because this can happen to any layer, chunks in containerd's file count towards the
quota from the beginning. The chunks of a deleted file are copied to the data file slowly, one layer at a time, once the
node is calm. Until its copy is complete, a layer takes its space twice. The copy may evict older content, but no layer
in transit and nothing that was pulled together with such a layer. If that does not make enough room, containerd's file
serves as the only copy. A deleted file is closed when any of its chunks is evicted, because only that frees its space.

If containerd has its own file system, the same rules and the same quota apply. But evicting older content frees nothing
there. So while that file system has less free space than `min_free_for_containerd` or `files.BURST_BYTES`, deleted
files are closed without being copied, unless they have kept content. New layers are written to the data file meanwhile,
because the node would otherwise lose each layer that containerd discards.

Chunks that the disk refuses to copy are dropped. Chunks of kept content stay where they are, and the copy is tried
again. If a layer's task fails, all its chunks outside the data file are dropped, since nothing would account for their
files.

On disk, a chunk outside the data file is recorded as evicted. After a restart it is missing, unless containerd resumes
its pull. peerd opens containerd's file read-only.

Files that are written behind their clients
-------------------------------------------

A pod that loads a model from a peer should not wait for the cache's disk, nor share that disk with the cache's copy. So
a file is in transit too while `app.download.reader` says that its chunks are `Skippable`:

- The chunks go to the data file as usual, which is synced twice per second. On a fast disk, nothing else happens.
- Once a sync takes too long, new chunks are fetched into the window. A chunk is *skipped*, which means dropped without
  being written, when the client and the hash of the file's digest have passed it. Its checksum stays known. Prefetching
  pauses while the window is half full.
- If the client leaves or reads nothing for 30 s, or the chunks are no longer skippable, the chunks in the window are
  written to the data file, and so are new chunks.
- When the node is calm and no such file is being read, the skipped chunks are fetched again, from peers only. This
  happens slowly, one file at a time, and at the latest ten minutes after the file's last read.

Until then, skipped chunks are missing like evicted chunks: they are not advertised, and a client that needs them
fetches them. They stay missing after a restart, and if no peer sends them for ten minutes.

The modules
-----------

    `states`   the states of a layer, and `next_step`, which chooses among the moves above; no I/O
    `layer`    the open files of one layer
    `layers`   all layers in transit, and the task that takes the steps of each
    `window`   the size of the window
    `files`    blocking work on the files
"""

from app.cache.transit.layer import Skippable
from app.cache.transit.layers import Transit

__all__ = ["Skippable", "Transit"]
