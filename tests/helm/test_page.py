"""Checks the Helm values in the manual, and its script for moving from Azure/peerd."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from app import __version__
from tests.containerd.folders import write_files
from tests.docs.markdown import ROOT, Page, pages
from tests.helm.chart import CHART, PRODUCTION, SCHEMA, VALUES, environment, pod_specs, render, template
from tests.support import yaml_texts

BLOCKS = {
    f"{page.path.relative_to(ROOT)} {number}": yaml_texts.parse(block)
    for page in pages()
    for number, block in enumerate(page.blocks("yaml"), 1)
    if not block.startswith("apiVersion:")  # Objects for kubectl.
}
# Two files for `--config`, and parts of containers, network policies and node classes.
NOT_VALUES = {
    "docs/configuration.md 1",
    "docs/platforms.md 3",
    "docs/models.md 2",
    "docs/models.md 3",
    "docs/files.md 3",
    "docs/files.md 4",
    "docs/files.md 5",
}
# A `null` that removes a value of the installed release. `test_real_cluster.py` applies it.
ONLY_IN_UPGRADES = {"docs/install.md 3"}


@pytest.mark.parametrize("name", sorted(BLOCKS.keys() - NOT_VALUES - ONLY_IN_UPGRADES))
def test_block_of_values_renders(name: str) -> None:
    """Helm checks the values against the chart's schema."""
    values: dict[str, Any] = BLOCKS[name]
    assert list(values) == ["peerd"]
    assert environment(render(values))


def test_no_block_of_values_is_left_out() -> None:
    assert not [name for name in NOT_VALUES if "peerd" in BLOCKS[name]]


def test_values_for_flux_and_argo_cd() -> None:
    flux, argo_cd, _ = map(yaml_texts.parse_all, Page.named("docs/gitops.md").blocks("yaml"))
    source, release = (one["spec"] for one in flux)
    application = argo_cd[0]["spec"]["source"]
    assert source["ref"]["tag"] == application["targetRevision"] == __version__
    assert environment(render(release["values"]))

    synced = template(CHART, values=application["helm"]["valuesObject"])
    assert synced == template(CHART, values=application["helm"]["valuesObject"]), "a second sync changes nothing"
    assert "peerd-restore" in dict(pod_specs(synced))


def test_documented_values_exist() -> None:
    code = " ".join(text for page in pages() for text in (*page.code, *page.blocks("console")))
    named = set(re.findall(r"(?<![\w/.-])peerd(?:\.[A-Za-z0-9]+)+", code))
    named.discard("peerd.upstream.trustPeerTags")  # The changelog says that it is gone.
    assert len(named) > 60
    for value in named:
        schema = SCHEMA
        for part in value.split("."):
            assert part in schema["properties"], f"{value} is not a value of the chart"
            schema = schema["properties"][part]


def test_options_name_the_values_that_set_them() -> None:
    """Covers the options to which the chart passes a value unchanged."""
    rows = re.findall(
        r"^\| `--([a-z-]+).*? \| `peerd\.([\w.]+)`", Page.named("docs/configuration.md").text, re.MULTILINE
    )
    passed = re.findall(r'"PEERD_(\w+)" \$p\.([\w.]+)', (CHART / "templates" / "_helpers.tpl").read_text())
    assert len(passed) > 25
    assert {(name.lower().replace("_", "-"), value) for name, value in passed} <= set(rows)


def test_page_explains_each_production_value() -> None:
    named = Page.named("docs/install.md").code
    for name in names_of(PRODUCTION):
        assert any(f"{name}.".startswith(f"{one}.") for one in named), name


def test_page_shows_the_production_values() -> None:
    assert BLOCKS["docs/install.md 1"] == PRODUCTION


def names_of(values: dict[str, Any]) -> Iterator[str]:
    """The names of values as `--set` has them."""
    for key, value in values.items():
        if isinstance(value, dict):
            yield from (f"{key}.{name}" for name in names_of(value))
        else:
            yield key


def test_documented_memory() -> None:
    resources = VALUES["peerd"]["resources"]
    assert (resources["requests"]["memory"], resources["limits"]["memory"]) == ("256Mi", "1Gi")
    assert "request 256 MiB, limit 1 GiB" in Page.named("docs/sizing.md").text


def test_restore_backup_of_azure_peerd(tmp_path: Path) -> None:
    """Azure/peerd moves all existing files to `_backup`, and writes its own files next to it."""
    folder = tmp_path / "certs.d"
    original = {"docker.io/hosts.toml": "mine", ".hidden": "mine too"}
    present = {"docker.io/hosts.toml": "https://localhost:30001", "later.test/ca.crt": "added later"}
    write_files(folder / "_backup", original)
    write_files(folder, present)
    (block,) = Page.named("docs/migrating.md").blocks("sh")
    for _ in range(2):  # The second run must change nothing.
        subprocess.run(["sh", "-eu", "-c", block], check=True, env={"CERTS_D": str(folder), "PATH": "/usr/bin:/bin"})
        (aside,) = tmp_path.glob("certs.d.*")
        assert texts_in(folder) == original
        assert texts_in(aside) == present
        assert sorted(path.name for path in folder.iterdir()) == [".hidden", "docker.io"]


def texts_in(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}
