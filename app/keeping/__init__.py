"""Content that a node should have before a client asks for it: what is kept, and the next versions of images.

Sources of goals tell the `keeper` what this node should have. It downloads that with the puller of preheats, has
containerd unpack it if the goal says so, and records why a goal is not reached. `releases` gives copies up.
`rules` has the promises that all this must keep, and docs/keeping.md is the manual.
"""
