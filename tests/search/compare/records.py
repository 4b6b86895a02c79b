"""Checks a node's record of a pull against how the pull ended, and against the servers' logs. Pure."""

from collections.abc import Iterator, Sequence
from typing import Any

from tests.search.compare.sites import Traffic

Record = dict[str, Any]


def faults_of(
    records: Sequence[Record], traffic: Traffic, size: int | None, *, is_visible: bool, is_first_download: bool
) -> Iterator[str]:
    """What is wrong with the new records of a pull's machine.

    Args:
        size: of the image's only layer; None if the pull has failed.
        is_visible: whether it has asked the node, or brought a new image. A node cannot know of any other pull.
        is_first_download: whether no server had sent a layer before, so that no machine can have had one.
    """
    expected = 1 if is_visible else 0
    if len(records) != expected:
        yield f"expected {expected} records"
        return
    for record in records:
        counts = record["bytes"]
        if size is None:
            if record["state"] in ("running", "complete"):
                yield "the pull has failed"
            if counts["upstream"] > traffic.cost.sent_bytes:
                yield "the servers have sent less"
            continue
        if (record["state"], sum(counts.values())) != ("complete", size):
            yield f"the pull has completed, with {size} bytes"
        if counts["bypassed"] != sum(traffic.direct_layers.values()):
            yield "the servers have sent containerd another number of bytes"
        through_node = size - counts["bypassed"] - counts["present"]
        if counts["upstream"] != min(traffic.layer_bytes_to_nodes, through_node):
            yield f"the servers have sent nodes {traffic.layer_bytes_to_nodes} bytes of the layer"
        if is_first_download and counts["upstream"] + counts["bypassed"] != size:
            yield "all bytes came from the servers"
