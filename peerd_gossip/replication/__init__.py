"""Replicates the members' filters. No I/O: the simulations run this code."""

from peerd_gossip.replication.events import Departed, FilterLearned, FilterRefused
from peerd_gossip.replication.messages import (
    FRAME_BYTES_MAX,
    Answer,
    Delta,
    FilterImage,
    Greeting,
    Hello,
    Message,
    Roster,
    Rumours,
    Stamp,
    decode_frame,
    decode_greeting,
    decode_roster,
    encode_frame,
    encode_greeting,
    encode_roster,
)
from peerd_gossip.replication.replicator import Replica
from peerd_gossip.replication.store import FilterStore

__all__ = [
    "FRAME_BYTES_MAX",
    "Answer",
    "Delta",
    "Departed",
    "FilterImage",
    "FilterLearned",
    "FilterRefused",
    "FilterStore",
    "Greeting",
    "Hello",
    "Message",
    "Replica",
    "Roster",
    "Rumours",
    "Stamp",
    "decode_frame",
    "decode_greeting",
    "decode_roster",
    "encode_frame",
    "encode_greeting",
    "encode_roster",
]
