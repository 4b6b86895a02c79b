"""A list of jobs by id, with a limit for running jobs. Jobs that have ended stay in the list for a while."""

from collections.abc import Callable
from typing import Protocol

from cachetools import TTLCache

from app.errors import TooManyJobs

RUNNING_MAX = 8
ENDED_MAX = 100
REMEMBERED_SECONDS = 3600.0


class _Job(Protocol):
    @property
    def ended(self) -> bool:
        """Whether the job has ended."""


class JobList[Job: _Job]:
    """Holds the running jobs and the recently ended jobs by id. `clock` returns the time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._running: dict[str, Job] = {}
        self._ended: TTLCache[str, Job] = TTLCache(ENDED_MAX, REMEMBERED_SECONDS, timer=clock)

    def put(self, identity: str, job: Job) -> None:
        """Add a job; raises TooManyJobs if too many are running."""
        self._move_ended()
        if len(self._running) >= RUNNING_MAX:
            raise TooManyJobs(f"{RUNNING_MAX} preheats are already running")
        self._running[identity] = job

    def get(self, identity: str) -> Job | None:
        """Return the job with this id if it is running or has ended recently, and otherwise None."""
        self._move_ended()
        return self._running.get(identity) or self._ended.get(identity)

    def _move_ended(self) -> None:
        for identity in [identity for identity, job in self._running.items() if job.ended]:
            self._ended[identity] = self._running.pop(identity)
