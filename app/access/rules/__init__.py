"""The facts and the rule. Nothing here does I/O.

`facts`      the two kinds of fact, how they are merged, and their limits
`decision`   the functions that allow or deny a request from the facts
`policy`     what `auto`, `cluster` and `upstream` change about access checks, and what differs for pods
"""
