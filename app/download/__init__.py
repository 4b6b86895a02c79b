"""Downloads missing chunks, once for all clients that wait for them, verifies them, and passes them to the clients.

This package decides when bytes are fetched, and for which client. A `SourceSelector` decides where they come from: a
peer, containerd's store or upstream. In a cluster, `app.swarm` provides that selector.

Theory of operation
===================

A blob is cached and shared in chunks of a fixed size. Four kinds of objects take part in a download:

    cursor        The position at which one client reads. The next chunks, its *read-ahead*, are fetched for the
                  client and pinned, so that the cache cannot evict them.
    fill          One chunk that is being fetched. Any number of clients read from a fill while a thread writes to it.
    range fetch   The download of consecutive chunks. It tries one source, or *candidate*, after another, and writes
                  the candidate's response, the *transfer*, to the fills of its chunks.
    demand        The need for the first chunk of a range fetch: whose it is, and how urgent. It can become more urgent
                  while the fetch waits.

The `Downloader` has all range fetches and fills of the node. It follows four rules:

1. A missing chunk has at most one fill. A client that needs the chunk joins that fill, and starts a range fetch only if
   no running fetch will bring the chunk within a few seconds.
2. A range fetch belongs to the node, not to the client that started it.
3. A range fetch has succeeded once its first chunk is complete. If the response ends before the later chunks, new range
   fetches request them.
4. Bytes that a client has received never change. Bytes from upstream are usually released to clients as they arrive, so
   after a failure the next source resumes at the same byte. Bytes from a peer are released only when the whole chunk
   has the right checksum.

A range fetch is in one of these states (`fetch_state.FetchState`):

    state                 event                                                  next state
    -------------------   ----------------------------------------------------   ------------------------------
    STARTING              it is background work, and clients need the network    GIVING_WAY
                          the download limit allows its bytes                    that of the first candidate
    GIVING_WAY            clients are done                                       STARTING
                          clients have been busy for 30 s (one fetch only)       STARTING
    AT_NODE               the peer or containerd declines, fails or stalls       that of the next candidate
    QUEUED_FOR_UPSTREAM   the cluster's limit and the host allow a connection    AT_UPSTREAM
    AT_UPSTREAM           the host refuses a further connection                  QUEUED_FOR_UPSTREAM
                          the request fails                                      that of the next candidate
    AT_NODE, AT_UPSTREAM  a chunk is complete, and the response has more         PAUSED
    PAUSED                the next chunk may be fetched, usually at once         AT_NODE or AT_UPSTREAM again
                          it is too far ahead of clients, and upstream sends     still PAUSED
                          it is too far ahead of clients, and a peer sends       ENDED
    any                   it is idle (see below), the connection is slow, or     ENDED
                          it is background work and a client needs the network

The state for a candidate is QUEUED_FOR_UPSTREAM if the candidate is upstream, and otherwise AT_NODE. Background work
means pre-pulls, and downloads of content that the operator keeps cached or that a node unpacks in advance.

A range fetch is too far ahead if its next chunk is not needed yet, and either the cache has no room for the blob or the
fetch is *paced*. A paced fetch leaves one response open and reads it only as fast as the clients read, because upstream
ignores ranges or the URL's signature may expire.

A range fetch is removed when a candidate has brought its first chunk and that response is over, when no candidate is
left, or when the fetch was ended early. Each of its fills ends in one of three ways:

    done       The chunk is committed: it is in the cache, or briefly in memory if the disk refused it.
    deferred   No fetch will bring the chunk any more (`FetchDeferred`). Clients that still need it start a new fetch.
    failed     No source had the chunk. Its clients get the error, but those with another credential try again.

The cache decides which file a fill writes to. While containerd pulls a layer, the fill usually writes to a buffer in
memory, and the chunk later moves to containerd's own file (`app.cache.transit`). Cursors do not notice the move.
`downloader` shortens range fetches so that they fit into that buffer, and `digest_verification` waits while containerd
stores the layer. `prefetch` pauses while containerd cannot keep up. If many nodes pull the layer at once, `prefetch`
also prefers the chunks that containerd needs next.

Other clients get their chunks through the kernel's page cache. So that the chunks are still there when they are read,
`prefetch` stays within a limited distance, the *lead*, of a client that downloads a whole file. For the same reason,
`digest_verification` slows that client down if hashing falls behind. If the disk is slower than a peer that has the
whole file, the chunks pass through memory instead, and are fetched again later (`app.cache.transit`).

How a client reads
------------------

`Reading.slices` walks through a byte range and yields *slices*: bytes of an open file, ready to be sent. Meanwhile, the
chunks after the client's cursor are fetched. At each position, the first row that fits applies:

    the chunk is                         what happens
    ----------------------------------   ---------------------------------------------------------------------------
    held back                            The whole blob is verified first. Then the other rows apply.
    missing, and the read is random      The client gets only the small fragments that it needs, if they come sooner.
    cached, with the right checksum      One slice covers the chunk and the next cached chunks.
    missing or corrupt                   The client joins the chunk's fill, and gets the bytes as they are released.

Chunks are held back so that the client does not get all of a blob with a wrong digest (rule 4 of `app.resolver`):

- Usually only the last chunk is held back.
- If the verification is left to containerd, no chunk is held back.
- If the blob has recently failed verification, all chunks are held back, because the client is probably retrying.
- If the client reads only a footer, it does not wait for the other chunks to be fetched and verified.

If upstream replaces a file during a read, the read fails, because a response belongs to one version (rule 1 of
`app.resolver`). The node then expires the resolution of the URL and informs its peers. It does not serve the replaced
version until upstream reports that version again.

`Reader.pin_slice` is a fast path without any waiting, for a range that needs no fetch and no check.

If a client leaves
------------------

The client's cursor is closed, which removes its pins. Other clients notice nothing. Even after the last client has
left, the running range fetches continue, because the client may come back and peers may wait for the chunks. A fetch is
idle, and is ended, after 15 s in which no client reads the blob and no peer asks for one of the fetch's chunks. If the
cache has no room for the blob, a fetch may end sooner: it is too far ahead, and no client is left to catch up. A peer's
request never starts a range fetch. If no fetch brings the chunk, the peer hears that this node lacks it, and the lease,
the permission to download the chunk, passes to another node.

With `--prefetch`, new range fetches are still started for a minute after the last read, and each has its own 15 s.
Without that option, prefetching stops when the last client leaves. Complete chunks stay in the cache. Incomplete chunks
count for the cache's quota until they are resumed.

All this applies to local clients, such as containerd. Nothing is prefetched for a pod that has left, and its fetches
are idle after one second. The same short time applies to any client's fetch that still waits for a connection.

The modules
-----------

    fetching         `downloader`, `range_fetch`, `fetch`, `fetch_state`, `fill` and `cursors` have the objects above.
                     `range_sizes` decides how many chunks a range fetch has.
    reading          `reader` serves clients. `replaced_files` has the versions that must not be read any more.
    reading ahead    `prefetch` fetches the rest of a file, and `random_reads` small blocks of a lazily loaded image.
    priorities       `host_queues` and `parallelism` divide the connections. `bandwidth_limit` and `throttling` limit
                     the bandwidth. `background_priority` and `prefetch_pause` leave the network to waiting clients.
    digests          `digest_verification` verifies a whole blob while its chunks arrive.
    observation      `wait_cause` tells what a client waits for.
    special cases    `uncached` passes on files that cannot be cached. `standalone_selector` is the `SourceSelector`
                     of a node without peers.
"""
