"""The traces of `bench.overlaybd`, and its model of overlaybd without a proxy."""

from bench.overlaybd import PYTHON
from bench.replay import BLOCK_BYTES, Read, Trace, parse, without_proxy


def test_trace_has_steps_of_lanes_of_reads() -> None:
    assert parse("# header\n100\n0+5\n5+1 6+2 | 50+3\n") == Trace(100, [[[(0, 5)]], [[(5, 1), (6, 2)], [(50, 3)]]])


def test_recorded_trace_is_complete() -> None:
    assert sum(len(lane) for step in PYTHON.steps for lane in step) == 389


def test_direct_reads_fetch_each_block_once() -> None:
    block = BLOCK_BYTES
    steps = [[[Read(5, 1)], [Read(9, 1)]], [[Read(0, block)]], [[Read(block - 1, block + 2)]]]
    direct = without_proxy(Trace(2 * block + 7, steps))
    assert direct.steps == [[[Read(0, block)]], [], [[Read(block, block + 7)]]]
