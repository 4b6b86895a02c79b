"""Blobs, files and manifests on local disk, within a quota.

This package decides where bytes are stored, whether they are still correct, and which of them are evicted. It never
requests any bytes: `app.download` fetches them and reads them for clients. The manual is docs/sizing.md.

Theory of operation
===================

There are four things:

    entry      one blob, file or manifest, under its content key, such as its digest. It is a folder with one sparse
               data file.
    chunk      `--chunk-size` bytes of an entry, with a checksum. An entry may have any of its chunks.
    pin        a chunk's protection from eviction while it is fetched, hashed or sent, or a client is about to read it.
    document   a small file that describes content: what a tag or URL refers to, who may read the content (an access
               record), or the order in which a program reads a blob (an access trace).

and five rules:

1. Only the event loop changes the state of an open cache. Threads write, hash and delete bytes, and the loop then
   records the result. So what a caller has seen holds until its next `await`.
2. The disk is not trusted. A chunk is hashed before its first use after a start, and again when it is used ten minutes
   or more after its last check. A damaged chunk then counts as missing, so correctness does not depend on fsync.
3. Bytes that a client may be reading do not change. A pinned chunk is not evicted, no data file is truncated, and a
   removed entry's file stays open for its readers.
4. Memory use grows with the chunks that were received, not with the size that upstream states.
5. If the disk refuses to write a chunk, the client still gets the chunk, from memory.

One chunk
---------

    state       event                                              next state
    ---------   ------------------------------------------------   ---------------------------------------------
    missing     a fetch completes it (`commit`)                    fresh
                a fetch ends after clients got some of it          begun
    begun       the next fetch resumes and completes it            fresh
                it is evicted, or not resumed within ten minutes   missing
    fresh       ten minutes pass, the node restarts, or sending    unchecked
                it fails
    unchecked   it is needed, and has its checksum (`check`)       fresh
                it is needed, and differs or cannot be read        missing; for unreadable kept content, after 60 s
    cached      it is evicted                                      missing

*Cached* means fresh or unchecked; both are advertised to peers. A chunk's checksum is remembered after its bytes are
evicted. In a verified entry, the next source must send bytes with this checksum. In an unverified entry, a chunk that
comes back different is a *disagreement*, and any digest verification in progress must start again.

By rule 3, a dropped chunk's range of the data file is neither freed nor written again while the chunk is pinned. The
bytes of a layer that containerd is pulling, or of a file on a slow disk, may lie outside the data file: see `transit`.

One entry
---------

An entry is created empty, as soon as its size is known. When all of it has matched its digest, it is *promoted*:
marked as verified, and moved from a key that includes its host to the digest alone, unless it is private
(`app.content.key`). If the node shares the same blob from containerd's files, the cache *adopts* that file, which takes
none of the quota, and deletes its own copy, unless that copy is kept content (listed in `peerd.keep`). An entry is
deleted (`forget`) when it is purged or wrong, or when eviction has left it without chunks and it has no readers.

Limits and eviction
-------------------

    quota           `--cache-size`, for the whole folder.
    capacity        what the disk can spare above `--cache-min-free`. It is measured at least every second.
    content limit   what entries may take: the quota without the documents and some headroom, or the capacity if that is
                    less. It always has room for kept content, and for a few chunks for transfers.

A fetch reserves its bytes before it writes them. The reservation runs one step of eviction, whose size is limited. If
that is not enough because many small entries must go, all fetches wait for this *backlog*, as for a slow disk.
`DiskWatch` evicts in the background when the limit has fallen, inodes are scarce, or there are too many entries.
Content is evicted in this order:

1. Entries without readers, the least recently read first, and each from its end.
2. The least recently used chunks of entries that are being read. So a file larger than the cache passes through it.

Kept content and pinned chunks are never evicted; `app.keep` decides what is kept. Stored resolutions and access
records are not deleted to make room for content. During an outage, the node needs them even to serve content that it
gets from peers. Instead, each kind of resolution or fact has a share of the quota, and loses its oldest
documents when it exceeds that share.

Two processes
-------------

One process owns the folder. In an upgrade, the old process hands the folder over to the new process. The old process
then writes no more chunks, and finishes its responses from open files. Until the old process has ended, the new process
evicts inherited entries only as a whole, because a hole would change bytes that the old process may still send.

The modules
-----------

    all entries   `chunk_cache` is the interface; `small_content` stores a manifest at once; `advertised` has keys for
                  gossip
    one entry     `entry` and its `chunk_table`; `fragments` has what random reads got of missing chunks
    checks        `hashing`, and `checks_ahead` for long reads
    limits        `usage` counts, `capacity` and `eviction` decide without I/O, `evictor` and `disk_watch` act
    memory        `memory_chunk` is a chunk that is not on disk; `memory_limit` finds the limit of the process
    documents     `document_table`
    files         `layout` has the formats; `open_file` and `ownership` serve rule 3
"""
