"""The time of an upstream response, by which a node decides which of two responses is the newer."""

import time
from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True, slots=True)
class ResponseDate:
    """When upstream gave a response. `at` is in seconds since the epoch.

    A node may reuse a response from memory and record it much later, when upstream has already given newer responses.
    So responses are ordered by this date, and not by when they were recorded.
    """

    at: float

    @classmethod
    def now(cls) -> Self:
        """Return the date of a response that has just arrived."""
        return cls(time.time())

    @classmethod
    def ago(cls, seconds: float) -> Self:
        """Return the date of a response that arrived `seconds` ago."""
        return cls(time.time() - seconds)

    @property
    def date(self) -> int:
        """The time in milliseconds since the epoch, which is the unit of the dates of facts."""
        return int(self.at * 1000)

    @property
    def age_seconds(self) -> float:
        """How many seconds ago upstream gave the response."""
        return max(0.0, time.time() - self.at)
