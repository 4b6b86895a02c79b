"""Implements what an operator can ask of one node or of the whole cluster.

`purge` removes content from caches. `preheat` downloads content to many nodes in advance, with each node's
`app.puller`. `content_lists`, `pull_lists` and `node_stats` collect what the nodes have cached, pulled and transferred.
"""
