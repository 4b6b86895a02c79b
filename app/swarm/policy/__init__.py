"""Decides which node asks which for a chunk, and which goes to upstream. No I/O: the simulations run this code."""

from app.swarm.policy.admission import Admission
from app.swarm.policy.bitfields import Knowledge, read_bits, write_bits
from app.swarm.policy.hedging import ANSWER_SECONDS, HEDGES_MAX, LOOK_SECONDS, Verdict, Watch, first_look_seconds
from app.swarm.policy.home import Roster, chunk_hash, homes, next_home, roster_of
from app.swarm.policy.leases import Granted, HeldBy, Leases
from app.swarm.policy.ranking import Conduct
from app.swarm.policy.source_selection import COMING_SECONDS, Answer, Ask, Postpone, Question, Role
from app.swarm.policy.window import Window

__all__ = [
    "ANSWER_SECONDS",
    "COMING_SECONDS",
    "HEDGES_MAX",
    "LOOK_SECONDS",
    "Admission",
    "Answer",
    "Ask",
    "Conduct",
    "Granted",
    "HeldBy",
    "Knowledge",
    "Leases",
    "Postpone",
    "Question",
    "Role",
    "Roster",
    "Verdict",
    "Watch",
    "Window",
    "chunk_hash",
    "first_look_seconds",
    "homes",
    "next_home",
    "read_bits",
    "roster_of",
    "write_bits",
]
