"""Tables in the terminal."""

import re

import rich.box
from rich.table import Table
from rich.text import Text

_HASH = re.compile(r"(?:(?<=sha256:)|(?<=sha512:)|(?<=url:)|(?<=@))([0-9a-f]{12})[0-9a-f]{28,}")


def new_table(title: str, *headings: str) -> Table:
    """Create a table. Headings that end with a space are for numbers, which are right-aligned."""
    table = Table(title=title, title_justify="left", title_style="bold", box=rich.box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for heading in headings:
        table.add_column(heading.strip(), justify="right" if heading.endswith(" ") else "left", overflow="fold")
    table.show_header = any(headings)
    return table


def name_text(name: str) -> Text:
    """A name or key with shortened hashes.

    Clients choose names, so neither markup nor control characters take effect.
    """
    return Text("".join(one if one.isprintable() else "?" for one in _HASH.sub(r"\1", name)))
