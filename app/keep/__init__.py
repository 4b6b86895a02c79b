"""Keeps the images, models and files of the operator's list in the cluster, so that pulls work without upstream.

This package decides which nodes store the bytes, and in which version. `app.access` decides who may read them.
docs/keeping.md is the manual.

Theory of operation
===================

The package works with these things:

    list entry      An item of the list: some content, a selector for nodes, and perhaps a number of `copies`.
    goal            The content of a list entry, on a node that should have it. The node follows its tag or branch.
    kept copy       The last version of a goal that was complete on this node. One record has its parts, names and
                    date. A kept copy is never evicted, and survives a restart.
    keeper          A node that has a kept copy.
    advertisement   What a node says about itself in gossip, such as "I keep this goal in this version".

It follows four rules:

1. There is no leader. Each node computes its own goals from its list and the other nodes' advertisements.
2. An old version is replaced only when the next version is complete, with the facts about who may read it.
   If both versions do not fit, the old version may be given up earlier: see "Making room" below.
3. The last copy of listed content is given up only if direct requests to upstream have just found the current version.
   For an image, they check its manifests and blobs too, and for a model, its list of files. Gossip may be outdated. So
   before a keeper relies on another keeper, it asks whether that keeper has the same version and platform, and is
   not giving up its own copy.
4. A goal is *ready* if a pull would work without upstream: the copy is complete, this process has hashed it, it is
   unpacked if the list entry says so, and the code that serves clients gets all of it from the kept copy alone.

Which nodes keep a goal
-----------------------

If a list entry has no `copies`, all nodes that match its selector keep the goal. Otherwise the matching nodes are
ranked by a hash that differs for each goal, and the first `copies` of them are chosen.

    event                      what happens
    ------------------------   -------------------------------------------------------------------------------------
    a keeper disappears        It stays chosen for `--keep-grace`, a minute, so that a restart moves nothing. Then
                               the next node fetches a copy. That node does not wait if a remaining keeper says
                               that the goal is *irreplaceable*, because its last check of upstream did not end as
                               `Resolved`. If the only keeper has gone, no node says so. A node that never saw the
                               keeper does not wait either.
    a chosen node fails        It keeps trying. Unless it has a copy, it does not count towards `copies`, so the
                               next node is chosen too.
    a new node ranks first     It fetches a copy. Only then does the copy of the lowest-ranked keeper become
                               *spare*, and that keeper gives it up by rule 3.
    no node matches any more   All copies are spare, but by rule 3 one copy remains.

One attempt
-----------

A node makes an attempt for each goal every `--keep-interval`, a minute. It makes an extra attempt within a second if a
ready goal has lost content, or if upstream has denied the clients for which the goal was ready. A failed attempt is
repeated after 2 s, and then less and less often.

First the node asks upstream. The result is a `rules.UpstreamState`:

    Resolved      Upstream names a version, which is the version to keep.
    Outage        Upstream is down. The version to keep is the newest that any keeper has. A model stays as it is.
    Deleted       404 for an image or one of its parts. Like Outage, but upstream is asked only every fifth interval.
    Followed      A private image on a node without a credential. The version to keep is the one that pods have pulled.
    LookupFailed  Any other 401 or 403, or 404 for a model, a file, or a private image that no pod has pulled.

The newest version is the version that upstream most recently reported as current. If no node keeps an image yet, the
version to keep without upstream is the last version that any node has seen. For a file in an outage, `app.access` falls
back to the kept version, so the result is Resolved.

Then the node inspects its copy of that version (`rules.CopyState`), and takes the `rules.next_step`:

    copy           Resolved   Outage, Deleted, Followed   LookupFailed
    ------------   --------   -------------------------   ------------
    MISSING        DOWNLOAD   COPY_FROM_PEERS             DOWNLOAD
    DAMAGED        DOWNLOAD   COPY_FROM_PEERS             DOWNLOAD
    UNAUTHORIZED   DOWNLOAD   NOTHING                     NOTHING
    SOUND          NOTHING    NOTHING                     NOTHING

If the first DOWNLOAD of an image gets a 404 for a part, the state is Deleted after all, and COPY_FROM_PEERS follows.

To inspect a complete copy, the node makes a *dry run*: it pulls the copy as each kind of client would without upstream
(`app.access.background.readiness`). The first kind of client that succeeds is the copy's *client group*. If no client
is authorized, the copy is UNAUTHORIZED. If the pull needs something that the copy lacks, the copy is DAMAGED. A
DOWNLOAD uses peers too, but must pass the access check. So after LookupFailed it fails, except for an image that was
public.

The goal is then ready by rule 4, or else failed. After LookupFailed it is always failed. A failure is no reason to give
up a kept copy. So if an outage interrupts the download of a moved tag, the goal fails once, and is then ready with the
old version, unless that version was evicted to make room.

A node that wants to give up its copy asks another keeper to confirm that it has the same content. That keeper
confirms only after it has hashed its copy and made the dry run. If a model has become private, the other keeper's copy
may date from when the model was public. Such a copy counts only if that keeper's goal is ready.

Work follows changes
--------------------

Between attempts, a node repeats no lookup and no access decision. Each input has a counter that grows when the input
changes. The loops compare these counters every second, and compute their results anew only after a change.

    input                                                  counter
    ----------------------------------------------------   -----------------------------
    the list, and this node's goals                        `KeptList.revision`
    the advertisements that this node has looked up        `Advertisements.revision`
    the kept copies, and whether the cache has all parts   `KeptCopies.revision`
    who is allowed or denied in each scope                 `FactStore.revision`
    the snapshots of unpacked images                       `Unpacker.losses`

The first counter includes the next two. A status request does not rely on the counters: it checks each ready goal anew.

When a kept copy is given up
----------------------------

The bytes of the copy then become ordinary cached content, which may be evicted.

    cause                        when the copy is given up
    --------------------------   -----------------------------------------------------------------------------------
    its tag has moved            When the new version is complete on this node. See also "Making room" below.
    its entry has left the list  When the entry that replaces it has a keeper, so that a typo loses nothing. At
                                 once if no entry replaces it. Never while the list has an invalid entry. An
                                 unreadable file leaves the list as it was.
    it is spare                  When another keeper has confirmed its own copy.
    the disk is short            At once if upstream confirms that it has all of the content. In an outage, only if
                                 another keeper confirms its own copy. Never if upstream has deleted the content or
                                 denies this node.

A removed entry is *replaced* by the entry of the same repository that the same edit added. If that is ambiguous, or if
the node has restarted since the edit, all entries of the repository count as replacements.

Making room: if a new version does not fit beside the old copies, the old copies are given up before the download. This
happens only if upstream has just confirmed that it has all of the new version. If the download then fails, each old
copy that is still complete is kept again. The old copies are the goal's own copy, and the copies of the same repository
whose entries have left the list. If upstream has deleted such an unlisted copy, that copy makes room only for the last
of its replacements that has no keeper.

The cache's limit is `--cache-size`, or less if the disk's free space would otherwise fall below `--cache-min-free`. The
disk is *short* when kept content exceeds that limit. A download begins only if kept content will stay within three
quarters of the limit. So a goal whose copy was given up for room fails with "no room", and is not fetched again until
clearly more space is free.

The modules
-----------

    the list       `keep_list` reads the list, and decides which goals this node has.
    attempts       `reconciler` is the loop, and `sync` is one attempt. `kinds` has images, models and files.
    kept copies    `kept_copies` protects them from eviction, and `retention` gives them up.
    other nodes    `keeper_versions` asks other keepers, and responds to them. `registry_check` asks a registry for
                   all parts of an image.
    status         `status` collects the nodes' reports, and `status_rows` combines them.
    access         `repositories` tells `app.access` what is listed, and which nodes keep it.
    no I/O         `rules` has the decisions, `goal` the state, and `formats` what is stored or sent.
"""
