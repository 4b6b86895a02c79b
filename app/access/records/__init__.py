"""What is known: the facts of this node and of its peers. `app.access` explains the terms.

`cluster`       the entry point: records upstream's responses, and gathers what all nodes know about a request
`store`         this node's facts, with their limits and their advertisements in gossip
`fact_files`    the same facts on disk
`local`         this node's report on some content, with what containerd and the kept copies imply
`peers`         the questions that nodes ask each other
`replication`   sends denials to the nodes that know the grant, and a kept scope's facts to its keepers
`check_cache`   upstream's latest responses, in memory, to tell whether a verdict is fresh
`principals`    hashes identities, so that no credential is stored or sent
"""
