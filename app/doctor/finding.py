"""The result of a check: a verdict, what was found, and what to do about it."""

from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """WARNING: peerd works, but not as well as it could, or not for long. FAILED: something does not work."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of `peerd doctor`.

    Attributes:
        subject: what was checked, e.g. `config_path`.
        verdict: the result.
        seen: what was found, as a clause.
        advice: what to do, as an imperative; None if there is nothing to do, or `seen` says it.
        lines: the exact text to write where `advice` says.
    """

    subject: str
    verdict: Severity
    seen: str
    advice: str | None = None
    lines: tuple[str, ...] = ()

    @property
    def line(self) -> str:
        """Everything except the verdict, on one line."""
        text = f"{self.subject}: {self.seen}; {self.advice}" if self.advice else f"{self.subject}: {self.seen}"
        return " ".join([text, *(line.strip() for line in self.lines)])

    def __str__(self) -> str:
        advice = f"; {self.advice}" if self.advice else ""
        lines = "".join(f"\n             {line}" for line in self.lines)
        return f"{self.verdict:<7}  {self.subject}: {self.seen}{advice}{lines}"


def ok(subject: str, seen: str) -> Finding:
    """A finding without a problem."""
    return Finding(subject, Severity.OK, seen)


def warning(subject: str, seen: str, advice: str) -> Finding:
    """A finding about something that works, but needs attention."""
    return Finding(subject, Severity.WARNING, seen, advice)


def failed(subject: str, seen: str, advice: str | None, *lines: str) -> Finding:
    """A finding about something that does not work."""
    return Finding(subject, Severity.FAILED, seen, advice, lines)


def size_text(size: int) -> str:
    """`1.5 GiB`, or `22.0 MiB`."""
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"


def counted(count: int, noun: str) -> str:
    """`1 day`, or `3 days`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
