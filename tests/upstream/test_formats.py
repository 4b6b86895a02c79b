"""The text whose fingerprint is stored for a node's own credentials. See docs/development/design.md, Formats."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.providers import Plugin
from tests.upstream.registry import blob, configured, write_auths


@pytest.mark.parametrize(
    ("entry", "secret"),
    [
        pytest.param({"username": "me", "password": "word"}, "Basic bWU6d29yZA==", id="password"),
        pytest.param({"identitytoken": "token"}, "token", id="identity token"),
    ],
)
async def test_secret_of_the_node(open_source: Callable, tmp_path: Path, entry: dict[str, str], secret: str) -> None:
    source = await open_source(configured(1, write_auths(tmp_path, {"example.local": entry})))
    assert await source.registries.node_secret(blob("example.local")) == secret


async def test_secret_of_a_node_with_a_provider(open_source: Callable, tmp_path: Path) -> None:
    plugin = Plugin(tmp_path, "*.local", args=["get"], env=[{"name": "B", "value": "2"}, {"name": "A", "value": "1"}])
    source = await open_source(plugin.added_to(configured(1)))
    secret = "\0provider:0d3b49f04ebf6326f5e1ac17be2e1cad09eef1ecbc60404e50ba70e61774f90a"
    assert await source.registries.node_secret(blob("example.local")) == secret
    assert await source.registries.node_secret(blob("docker.io")) is None
    assert plugin.requests() == []
