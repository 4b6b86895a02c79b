"""containerd's entry for pipelined pulls, as the manual shows it."""

import re
import textwrap

from tests.support.releases import ROOT

ENTRIES = [
    textwrap.dedent(found)
    for found in re.findall(
        r"^ *\[stream_processors.*\n(?: *\w+ = .*\n)+", (ROOT / "docs/large-images.md").read_text(), re.MULTILINE
    )
]
ENTRY = ENTRIES[0]
