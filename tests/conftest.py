"""Fixtures with real servers, and the hooks of the whole suite. The code that runs the servers is in tests/support."""

import tempfile
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.needs import print_skipped
from tests.support.nodes import Node, running_nodes
from tests.support.origin import Origin
from tests.support.program import RUNNING
from tests.support.registry import Registry, running_registry
from tests.support.tables import figures, print_tables

__all__ = ["figures"]

Cluster = Callable[..., list[Node]]


@pytest.fixture(scope="module")
def new_folder() -> Iterator[Callable[[], Path]]:
    """Creates folders for large files. Unlike pytest's own folders, they are removed after the module's tests."""
    with ExitStack() as stack:
        yield lambda: Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-tests-")))


@pytest.fixture(scope="module")
def registry(new_folder: Callable[[], Path]) -> Iterator[Registry]:
    with running_registry(new_folder()) as registry:
        yield registry


@pytest.fixture(scope="module")
def htpasswd_registry(new_folder: Callable[[], Path]) -> Iterator[Registry]:
    with running_registry(new_folder(), with_password=True) as registry:
        yield registry


@pytest.fixture(scope="module")
def blob_store(new_folder: Callable[[], Path]) -> Iterator[BlobStore]:
    with running_blob_store(new_folder()) as blob_store:
        yield blob_store


@pytest.fixture(scope="module")
def origin() -> Iterator[Origin]:
    with Origin.running() as origin:
        yield origin


@pytest.fixture(scope="module")
def busy_origin() -> Iterator[Origin]:
    """A second origin, for responses such as 429, after which nodes pause all their requests to that host."""
    with Origin.running() as origin:
        yield origin


@pytest.fixture(scope="module")
def cluster(new_folder: Callable[[], Path]) -> Iterator[Cluster]:
    """`cluster(3, "--no-prefetch")`: starts three nodes as one cluster. They stop after the module's tests."""
    with ExitStack() as stack:
        yield lambda count, *options, **more: stack.enter_context(running_nodes(new_folder(), count, *options, **more))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "system: needs root, a network or another program, so `make check` omits it")
    config.addinivalue_line("markers", "internet: downloads a model, an image or packages from outside this machine")


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark all tests that use the model from the Hugging Face Hub."""
    if "real_model" in item.fixturenames:
        item.add_marker("internet")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the files with few tests first.

    Those test whole clusters and take minutes. If one of them started last, all other processes would wait for it.
    """
    tests_of = Counter(item.path for item in items)
    items.sort(key=lambda item: (tests_of[item.path], item.path))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of all running servers to the report of a failed test."""
    report = yield
    if report.failed:
        report.sections += [(f"log of {program.name}", program.tail()) for program in RUNNING]
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    print_tables(terminalreporter)
    print_skipped(terminalreporter)
