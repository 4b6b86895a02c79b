"""Replicates the members' filters. No I/O: the simulations run this code. `messages` has the wire format."""
