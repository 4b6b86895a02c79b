"""Runs the simulator in `bench/gossip_simulation`, in a clone. The wheel has neither that nor this file."""

import runpy

if __name__ == "__main__":
    runpy.run_module("bench.gossip_simulation", run_name="__main__")
