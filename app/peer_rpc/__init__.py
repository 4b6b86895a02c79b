"""The requests with which nodes coordinate. The requests for chunks and other cached data are in `app.swarm`.

`calls` declares each call with its path, `documents` has the JSON of the requests and responses, and `nodes` sends a
call to one node or to many. `build` connects this package and `app.swarm` to the rest of the node.

These modules each have both the asking and the responding side of one feature:

    `turns`               lets the first node of a crowd download a manifest, or ask whether a digest is public
    `access_facts`        asks peers for facts about access, and exchanges them with keepers
    `cluster_bandwidth`   books time under `--cluster-upstream-limit`
    `replaced_files`      tells peers that upstream has replaced a file

`advertisements` has what nodes need not ask each other, because gossip spreads it.
"""
