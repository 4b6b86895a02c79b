"""Content that a node should keep, whether or not a client asks for it.

The `keeper` downloads what the list wants, has containerd unpack it if the entry says so, and records why a goal is not
reached. `releases` gives copies up. `rules` has the promises that all this must keep, and `formats` what is stored or
sent. docs/keeping.md is the manual.
"""
