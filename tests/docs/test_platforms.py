"""docs/platforms.md: its paths are those of the chart, and its snippets are valid."""

import re
from pathlib import Path

import pytest
import yaml

from app.settings import load_settings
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
        options = environment(render({"peerd": {"platform": name}}))
        assert options["PEERD_CONTAINERD_SOCKET"] == socket
        assert options["PEERD_CONTAINERD_CONFIG"] == config
        assert Path(options["PEERD_CONTAINERD_CONTENT_DIR"]).parent == Path(content)


def test_configuration_without_kubernetes_is_valid(tmp_path: Path) -> None:
    (text,) = (block for block in PAGE.blocks("yaml") if "tls-ca" in block)
    for name in re.findall(r"/etc/peerd/(\S+)", text):
        (tmp_path / name).touch()
    config = tmp_path / "peerd.yaml"
    config.write_text(text.replace("/etc/peerd", str(tmp_path)))
    settings = load_settings({"config": str(config)}, {})
    assert [one.name for one in settings.hosts] == ["docker.io", "ghcr.io"]
    assert settings.registry[0].url == yaml.safe_load(text)["registry"][0].partition("=")[2]
