"""These tests run the last release from git's history. So they belong to `make check-releases`, not to `make test`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.origin import Origin

HERE = Path(__file__).parent


@pytest.fixture
def origin() -> Iterator[Origin]:
    """One for each test, because tests use the same paths."""
    with Origin.running() as origin:
        yield origin


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Leave this folder out, unless the command line names it or one of its files."""
    named = (config.invocation_params.dir / argument for argument in config.args)
    return None if any(path.resolve().is_relative_to(HERE.resolve()) for path in named) else True
