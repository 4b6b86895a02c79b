"""Renders the chart once for each set of values."""

from collections.abc import Callable, Iterator
from functools import cache

import pytest

from tests.helm.api_server import ApiServer
from tests.helm.chart import Document, render
from tests.helm.values import MATRIX

Rendered = Callable[[str], list[Document]]


@pytest.fixture(scope="session")
def rendered() -> Rendered:
    """`rendered("defaults")` returns the documents for these values of MATRIX. Tests must not change them."""
    return cache(lambda name: render(MATRIX[name]))


@pytest.fixture
def api() -> Iterator[ApiServer]:
    with ApiServer().running() as api:
        yield api
