"""What Helm prints after an install or an upgrade."""

import re
from pathlib import Path

import click
import pytest

from app.cli import main
from tests.helm.api_server import ADMINISTRATOR, ApiServer
from tests.helm.chart import CHART, PRODUCTION_FILE, helm, peerd_of, render


def notes(api: ApiServer, folder: Path, *arguments: str) -> str:
    kubeconfig = api.kubeconfig(folder / "kubeconfig", ADMINISTRATOR)
    run = helm(
        "install", "--dry-run=server", "--take-ownership", "peerd", CHART, "--kubeconfig", kubeconfig, *arguments
    )
    assert run.returncode == 0, run.stderr
    return run.stdout.partition("NOTES:")[2]


def test_default_values(api: ApiServer, tmp_path: Path) -> None:
    printed = notes(api, tmp_path)
    for wanted in (
        "THE IMAGE is peerd:local",
        "kubectl -n peerd-ns rollout status daemonset,deployment -l app=peerd",
        "5005 and 5002 (TCP), 5003 (TCP and UDP)",
        "Mirrored registries: mcr.microsoft.com ghcr.io docker.io",
    ):
        assert wanted in printed
    assert "DISK PRESSURE" not in printed
    named = re.findall(r" -- peerd (\w+)", printed)
    assert set(named) == {"selftest", "status"}
    assert all(main.get_command(click.Context(main), name) for name in named)


@pytest.mark.parametrize("values", [(), ("--values", str(PRODUCTION_FILE))], ids=["defaults", "production"])
def test_notes_fit_on_one_screen(values: tuple[str, ...], api: ApiServer, tmp_path: Path) -> None:
    lines = notes(api, tmp_path, *values).splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 120


def test_without_priority(api: ApiServer, tmp_path: Path) -> None:
    assert "UNDER DISK PRESSURE" in notes(api, tmp_path, "--set=peerd.priorityClassName=")


@pytest.mark.parametrize(("key", "is_warned"), [("old", False), ("new", True), ("", True)])
def test_taint_that_is_no_longer_removed(key: str, is_warned: bool, api: ApiServer, tmp_path: Path) -> None:
    api.store(peerd_of(render(None, "--set=peerd.startupTaint.key=old")))
    assert ("THE TAINT old" in notes(api, tmp_path, f"--set=peerd.startupTaint.key={key}")) is is_warned
