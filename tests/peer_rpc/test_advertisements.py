"""Statements of nodes in their filters (docs/development/design.md, Formats)."""

from unittest.mock import Mock

from app.peer_rpc.advertisements import KEYS_PER_ADVERTISEMENT, WATCHED_KEYS_MAX, Advertisements, filter_keys


def test_keys_that_a_advertisement_puts_into_the_filter() -> None:
    listener = Mock()
    Advertisements("node-0", None, listener).publish("topic", ["holds the goal id version"])
    listener.advertise.assert_called_once_with([f"fact:{number}:holds the goal id version" for number in "012345"])


def test_advertisement_of_another_node_is_found_by_its_hashes() -> None:
    other = Mock()
    other.name = "node-1"
    gossip = Mock(holders=Mock(return_value=[other]))
    assert Advertisements("node-0", gossip, Mock()).nodes("has goals") == {"node-1"}
    assert [call.args[0] for call in gossip.holders.call_args_list] == [
        0x1BE38B800BD8EB2F,
        0x1C52316DE3245E9B,
        0xCA23DA5EC34B6A40,
        0xA86C0E55D7BDDBCB,
        0x28FB342FB06DB752,
        0xD69B884840B71540,
    ]


def test_too_many_lookups_count_as_a_change() -> None:
    advertisements = Advertisements("node-0", None, Mock())
    for number in range(WATCHED_KEYS_MAX // KEYS_PER_ADVERTISEMENT):
        advertisements.nodes(str(number))
    assert advertisements.revision == 0
    advertisements.nodes("one more")
    assert advertisements.revision == 1


def test_advertisement_of_two_topics_is_withdrawn_with_the_last() -> None:
    listener = Mock()
    advertisements = Advertisements("node-0", None, listener)
    advertisements.publish("first", ["fact"])
    advertisements.publish("second", ["fact"])
    advertisements.publish("first", [])
    listener.withdraw.assert_called_with([])
    advertisements.publish("second", [])
    listener.withdraw.assert_called_with(filter_keys("fact"))
