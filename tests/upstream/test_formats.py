"""The text whose fingerprint is stored for a node's own credentials. See docs/design.md, Formats."""

from collections.abc import Callable
from pathlib import Path

import pytest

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
    assert await source.node_secret(blob("example.local")) == secret
