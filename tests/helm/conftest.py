"""Renders the chart once for each set of values, for all processes of a run."""

import json
from collections.abc import Callable, Iterator
from functools import cache

import pytest

from tests.helm.api_server import ApiServer
from tests.helm.chart import Document, render
from tests.helm.values import MATRIX

Rendered = Callable[[str], list[Document]]


@pytest.fixture(scope="session")
def rendered(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Rendered:
    """`rendered("defaults")` returns the documents for these values of MATRIX. Tests must not change them."""
    own = tmp_path_factory.getbasetemp()
    of_this_run = own.parent if hasattr(request.config, "workerinput") else own

    @cache
    def documents(name: str) -> list[Document]:
        file = of_this_run / f"chart-{list(MATRIX).index(name)}.json"
        if not file.exists():
            (own / "chart.json").write_text(json.dumps(render(MATRIX[name])))
            (own / "chart.json").replace(file)  # Another process may read it at any time.
        return json.loads(file.read_text())

    return documents


@pytest.fixture
def api() -> Iterator[ApiServer]:
    with ApiServer().running() as api:
        yield api
