"""The advertisements with which nodes tell each other about pulls and prepared images in gossip.

An advertisement is a fixed sentence, such as "pulls <image>", whose hash a node publishes for other nodes to look up.
Nodes that differ in a sentence silently miss each other's pulls.
"""

from typing import Final

from app.content.digest import Digest
from app.content.manifest_document import Platform
from app.content.reference import ImageReference

HAS_GOALS: Final = "has goals"
"""The advertisement that a node has content to keep, or images to unpack ahead of a pull.

Other nodes then ask this node for its progress.
"""

STEP_BYTES_MIN = 16 << 20
STEPS_MAX = 32
"""The maximum number of steps in which a node advertises its progress in downloading one blob.

This limits gossip traffic: each advertisement changes the node's Bloom filter, which is then sent to other nodes.
"""


def uses(image: ImageReference) -> str:
    """Return the advertisement that a node's containerd has some image from the same repository as `image`.

    The advertisement includes this node's platform, so it matches only nodes with the same platform.
    """
    return f"uses {image.registry}/{image.repository} on {Platform.here()}"


def pulls(image: ImageReference) -> str:
    """Return the advertisement that a node's containerd is pulling this image."""
    return f"pulls {image.registry}/{image.repository}@{image.digest}"


def has_pulled(image: ImageReference) -> str:
    """Return the advertisement that a node's containerd has this image."""
    return f"has pulled {image.registry}/{image.repository}@{image.digest}"


def knows(image: ImageReference) -> str:
    """Return the advertisement that a node knows of this image already, so that no node needs to tell it."""
    return f"knows {image.registry}/{image.repository}@{image.digest}"


def needs_links(image: ImageReference) -> str:
    """Return the advertisement that asks other nodes to pause their background downloads of this image.

    A node publishes it while the node's own download of this image is paused for a pull by containerd. When the other
    nodes pause too, that pull gets more of the network's bandwidth.
    """
    return f"pulling {image.digest}"


def steps_of(size: int) -> list[int]:
    """Return the byte offsets at which the progress of a blob is advertised. The last offset is the blob's size."""
    step = max(STEP_BYTES_MIN, size // STEPS_MAX + 1)
    return [*range(step, size, step), size]


def has_received(digest: Digest, stop: int) -> str:
    """Return the advertisement that a node has the first `stop` bytes of a blob, which may not be verified yet.

    `stop` is one of the offsets from `steps_of`.
    """
    return f"has received {digest} up to {stop}"
