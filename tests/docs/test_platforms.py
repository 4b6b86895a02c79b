"""docs/platforms.md: its paths are those of the chart."""

from pathlib import Path

import pytest

from tests.docs.markdown import Page
from tests.helm.chart import environment, render

PAGE = Page.named("docs/platforms.md")
ROWS = [
    [cell.strip(" `*") for cell in line.strip("|").split("|")]
    for line in PAGE.text.splitlines()
    if line.startswith("|")
]
PATHS = next(number for number, row in enumerate(ROWS) if row[0] == "peerd.platform")


@pytest.mark.parametrize("row", ROWS[PATHS + 2 :], ids=lambda row: row[0])
def test_paths_match_the_chart(row: list[str]) -> None:
    names, socket, config, content = row
    for name in names.replace("`", "").split(", ")[:1]:
        options = environment(render({"peerd": {"platform": name, "configureMirrors": False}}))
        assert options["PEERD_CONTAINERD_SOCKET"] == socket
        assert options.get("PEERD_CONTAINERD_CONFIG", "not mounted") == config
        assert Path(options["PEERD_CONTAINERD_CONTENT_DIR"]).parent == Path(content)
