"""Finds out which content a tag, a URL or a digest refers to, and opens that content for reading.

This package decides which version a request means, and under which key that version is cached. `app.access` runs before
it, and decides which clients may read. `app.cache` stores the chunks, and `app.download` fetches the missing chunks and
passes the bytes to the client.

Theory of operation
===================

The package uses three terms:

    name          Something that may refer to other content tomorrow: a tag, a URL, or a request to a model hub.
    resolution    What a name referred to at some time: a digest, or a file's size and validator (such as its ETag).
    content key   A text that identifies bytes that never change. Requests with the same key share their chunks, on
                  all nodes.

It follows four rules:

1. A response belongs to one version. Its key is chosen before the first byte is sent, and never changes.
2. A resolution is reused only while it is fresh. If it needed a credential, it is reused only for that credential.
   `Resolver.resolve` never falls back to an older resolution. In an outage, `app.access` asks for one explicitly
   (`Resolver.last_known`).
3. A response that cannot be completed raises an error. Nothing is padded or left out.
4. A client does not get all of a blob before its digest has matched, unless the client is containerd and verifies the
   digest itself. This applies to a response with the whole blob: separate range requests may get unverified bytes.

A request takes three steps: resolve, find and read. A request for a digest skips the first step. `app.download`
describes the third.

Resolve: which version?
-----------------------

A resolution in memory is reused while it is fresh (`app.content.freshness`). A tag's never is, unless `--tag-ttl` is
set. Otherwise this node asks upstream itself, and passes errors on to the client. Equal requests that overlap share the
result.

The resolution is also stored and advertised to peers for use in outages, unless it may be valid only for this client.
If responses arrive out of order, the response to the later request wins. A client gets a tag's digest only when this
node has its manifest.

Find: which key and size?
-------------------------

    requested                        result
    ------------------------------   --------------------------------------------------------------------------
    a manifest, or a hub's response  It is fetched and verified as a whole, and needs no third step.
    a blob                           The verified cache entry, or else an unverified entry for this host. The size
                                     comes from the cache, a recent manifest, containerd or a peer, and only then
                                     from upstream.
    a file with size and validator   A cache entry for this version, or the blob that is known to have the same bytes.
    any other file                   No cache entry. One upstream response is passed on to one client.

The modules
-----------

    resolve   `resolver` resolves names, and `resolution_cache` has its recent results. `file_versions` asks upstream
              about a file. `tag_answers` gives each tag one answer in the cluster.
    find      `blobs` finds blobs and files. `manifests` and `documents` find small content that is read as a whole.
    keys      `file_keys` chooses a file's key. It uses the digests that `file_checks` computes, and the `fingerprints`
              of credentials.
    wiring    `build` connects all this with `app.download`. `offline` is a resolver for simulated pulls of kept
              content.
"""
