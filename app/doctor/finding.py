"""A finding is the result of one check: its severity, what was found, and what to do about it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple, Self

# The models are slow to load, and a new node waits for `peerd hosts install`.
lazy from app.api import models


class Severity(StrEnum):
    """How serious a finding is.

    WARNING means that peerd works, but not as well as it could, or not for much longer. FAILED means that something
    does not work.
    """

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"


class Addition(NamedTuple):
    """A value that should be added to a list option, such as `--hosts`.

    `option` is the name of a field of `Settings`.
    """

    option: str
    value: str


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of `peerd doctor`, `peerd status` and the web page.

    Attributes:
        subject: what was checked, e.g. `config_path`.
        verdict: how serious the finding is.
        seen: what was found, such as "the cache disk is full".
        advice: what to do, such as "restart containerd"; None if there is nothing to do, or if `seen` includes it.
        lines: lines of configuration for the operator to copy. `advice` says into which file.
        size_bytes: how much content is affected; 0 if that is unknown or does not apply.
        addition: the value that `advice` says to add to an option, if any. A report combines the additions of all
            findings into one suggested change of settings.
    """

    subject: str
    verdict: Severity
    seen: str
    advice: str | None = None
    lines: tuple[str, ...] = ()
    size_bytes: int = 0
    addition: Addition | None = None

    @classmethod
    def of_api(cls, found: models.Finding) -> Self:
        """Convert a finding from the API model that a node has sent."""
        addition = Addition(found.addition.option, found.addition.value) if found.addition else None
        verdict = Severity(found.verdict)
        return cls(found.subject, verdict, found.seen, found.advice, tuple(found.lines), found.size_bytes, addition)

    def to_api(self, nodes: list[str]) -> models.Finding:
        """Convert a warning or a failure to its API model.

        `nodes` are the nodes that report it.
        """
        return models.Finding(
            verdict="failed" if self.verdict is Severity.FAILED else "warning",
            subject=self.subject,
            seen=self.seen,
            advice=self.advice,
            lines=list(self.lines),
            size_bytes=self.size_bytes,
            addition=models.Addition(option=self.addition.option, value=self.addition.value) if self.addition else None,
            nodes=nodes,
        )

    @property
    def line(self) -> str:
        """Everything except the verdict, on one line."""
        return " ".join([self._sentence, *(line.strip() for line in self.lines)])

    @property
    def _sentence(self) -> str:
        size = f" ({size_text(self.size_bytes)})" if self.size_bytes else ""
        advice = f"; {self.advice}" if self.advice else ""
        return f"{self.subject}{size}: {self.seen}{advice}"

    def __str__(self) -> str:
        lines = "".join(f"\n             {_printable(line)}" for line in self.lines)
        return f"{self.verdict:<7}  {_printable(self._sentence)}{lines}"


def _printable(text: str) -> str:
    """Replace unprintable characters with spaces, so that text from another node cannot control the terminal."""
    return "".join(character if character.isprintable() else " " for character in text)


def ok(subject: str, seen: str) -> Finding:
    """Return a finding for a check that found no problem."""
    return Finding(subject, Severity.OK, seen)


def warning(subject: str, seen: str, advice: str) -> Finding:
    """Return a finding about something that works, but needs attention."""
    return Finding(subject, Severity.WARNING, seen, advice)


def failed(subject: str, seen: str, advice: str | None, *lines: str) -> Finding:
    """Return a finding about something that does not work."""
    return Finding(subject, Severity.FAILED, seen, advice, lines)


def size_text(size: int) -> str:
    """Format a number of bytes like `1.5 GiB` or `22.0 MiB`."""
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, like `1 day` or `3 days`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
