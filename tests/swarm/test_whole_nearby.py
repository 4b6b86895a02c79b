"""A node leaves chunks unwritten only if it is sure that a peer in its zone can send them again."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.swarm.members import member
from tests.swarm.one_node import CONTENT, SwarmSetup


@pytest.mark.parametrize(
    ("zone", "bits", "is_advertised", "expected"),
    [
        pytest.param("", 0xFF, True, True, id="bit field and filter agree"),
        pytest.param("far", 0xFF, True, False, id="another zone"),
        pytest.param("", 0xFF, False, False, id="withdrawn, or the peer has left"),
        pytest.param("", 0x7F, True, False, id="a chunk is missing"),
        pytest.param("", None, True, False, id="only the filter matches"),
    ],
)
def test_peer_with_the_whole_blob(zone: str, bits: int | None, is_advertised: bool, expected: bool) -> None:
    with ThreadPoolExecutor(1) as executor:
        setup = SwarmSetup(executor)
        setup.gossip.others = [member("peer", zone)]
        setup.gossip.advertised = None if is_advertised else {}
        if bits is not None:
            setup.bitfields.learn(CONTENT.key.text, "peer", bits)
        assert setup.swarm.is_whole_nearby(CONTENT) is expected
