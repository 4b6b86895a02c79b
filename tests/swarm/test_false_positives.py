"""A filter that matches keys which its node does not hold must not hide what that node holds."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.source import Content, Stat, Want
from tests.swarm.one_node import SwarmSetup


@pytest.mark.parametrize("key_of", [ContentKey.of_unverified, ContentKey.of_private])
def test_holder_is_asked_for_the_key_with_the_host(
    monkeypatch: pytest.MonkeyPatch, key_of: Callable[[Digest, str], ContentKey]
) -> None:
    """The bare digest would find neither private nor unverified content."""
    digest = Digest.of(b"{}")
    content = Content(key_of(digest, "hub.test"), digest, 2, Stat(2, None), None)
    with ThreadPoolExecutor(1) as executor:
        setup = SwarmSetup(executor)
        setup.gossip.others = [setup.nodes[1]]
        monkeypatch.setattr(setup.gossip, "holders", lambda _key: setup.gossip.others)
        assert {offer.request.key for offer in setup.swarm.offers(content, 0, Want(awaited=True))} == {content.key}
