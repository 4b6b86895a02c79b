"""Formats numbers, names and tables for the terminal."""

import json
import re
from collections.abc import Iterator

lazy import rich.box
lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from app.api.models import GoalStatus

_HASH = re.compile(r"(?:(?<=sha256:)|(?<=sha512:)|(?<=url:)|(?<=@))([0-9a-f]{12})[0-9a-f]{28,}")
_MAYBE_CONTROL = re.compile(r"[^\x00-\x7e]")

_PIPE_WIDTH = 100_000

HIDDEN_NAMES = "Private names are hidden and match no IMAGE, because this command cannot read the node's key."


def bytes_text(count: float) -> str:
    """Format a size: `63.9 MiB`, or whole bytes below 1 KiB."""
    if abs(count) < 1024:
        return f"{count:.0f} B"
    for unit in ("KiB", "MiB", "GiB"):
        count /= 1024
        if abs(count) < 1024:
            return f"{count:.1f} {unit}"
    return f"{count / 1024:.1f} TiB"


def share_text(part: int, whole: int) -> str:
    """Format a percentage: `97.3 %`, or `-` if `whole` is 0."""
    return f"{100 * part / whole:.1f} %" if whole else "-"


def seconds_text(seconds: float) -> str:
    """Format a duration: `850 ms`, `12.3 s`, `4 min 10 s`, `3 h 5 min`, `2 d 4 h`."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.1f} s"
    for size, name, small, small_name in ((86400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s")):
        if seconds >= size:
            return f"{seconds // size:.0f} {name} {seconds % size // small:.0f} {small_name}"
    raise AssertionError(seconds)


def new_console() -> Console:
    """Create a console for standard output.

    If the output is not a terminal, lines are not wrapped, so that grep sees each row of a table as one line.
    """
    console = Console()
    if not console.is_terminal:
        console.width = _PIPE_WIDTH
    return console


def new_table(title: str, *headings: str) -> Table:
    """Create a table. If a heading ends with a space, its column is right-aligned, which suits numbers."""
    table = Table(title=title, title_justify="left", title_style="bold", box=rich.box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for heading in headings:
        table.add_column(heading.strip(), justify="right" if heading.endswith(" ") else "left", overflow="fold")
    table.show_header = any(headings)
    return table


def name_text(name: str) -> Text:
    """Format a name or a digest for the terminal, with hashes shortened to 12 hex digits.

    Clients choose the names, so markup is not interpreted, and control characters are replaced with `?`.
    """
    return Text("".join(one if one.isprintable() else "?" for one in _HASH.sub(r"\1", name)))


def json_text(document: object) -> str:
    """Format a document as indented JSON.

    Unprintable characters are escaped, because some of them control a terminal. Other non-ASCII characters are left as
    they are.
    """
    text = json.dumps(document, indent=2, ensure_ascii=False)
    return _MAYBE_CONTROL.sub(lambda one: one[0] if one[0].isprintable() else json.dumps(one[0])[1:-1], text)


def names_text(names: list[str], count: int, shown_max: int = 10) -> str:
    """Join up to `shown_max` node names.

    `count` is the total number of nodes, which may exceed `len(names)`. The result looks like `a, b and 5 more`.
    """
    shown = names[:shown_max]
    return f"{name_text(', '.join(shown))}" + (f" and {count - len(shown)} more" if count > len(shown) else "")


def client_group_text(goal: GoalStatus) -> str | None:
    """Describe which clients could pull some content while upstream is down, such as `all clients`.

    `goal` is the status of that content, which nodes keep for outages or unpack in advance. Returns None if no known
    group of clients was reported.
    """
    texts = {
        "everybody": "all clients",
        "nodes": "nodes with the credential",
        "accepted": "credentials accepted before",
    }
    return texts.get(goal.ready_for or "")


def remarks(goal: GoalStatus) -> Iterator[str]:
    """Yield a text for each remark that the nodes report about `goal`, such as `failed on a, b: no room`."""
    for remark in goal.remarks:
        nodes = f"{remark.state} on {names_text(remark.names, remark.count, shown_max=3)}" if remark.names else None
        yield ": ".join(filter(None, (nodes, remark.why)))
