"""Content that a node should have before a client asks for it: what is kept, and the next versions of images.

Sources of goals tell the `keeper` what this node should have. It downloads that, has
containerd unpack it if the goal says so, and records why a goal is not reached. `releases` gives copies up.
`next_versions` chooses the images to prepare. `own_pulls` publishes a pull's progress, and `image_copy` follows it.
`rules` has the promises that all this must keep, and `formats` what is stored or sent. docs/keeping.md is the manual.
"""
