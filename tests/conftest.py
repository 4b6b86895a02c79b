"""Shared fixtures, and the hooks of the whole suite. The code that runs the servers is in tests/support."""

import errno
import gc
import os
import signal
import tempfile
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import hypothesis
import pytest

from app.cache.open_file import OpenFile
from tests.support import late_threads, needs, stretching, tiers
from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.nodes import Node, running_nodes
from tests.support.origin import Origin
from tests.support.program import RUNNING
from tests.support.registry import Registry, running_registry
from tests.support.seeds import SEED, sized
from tests.support.tables import figures, print_slowest_files, print_tables
from tests.upstream.certificates import Authority

__all__ = ["figures"]

collect_ignore = ["conformance", "e2e"]  # Their make targets name them.

Cluster = Callable[..., list[Node]]

ALLOCATIONS_PER_COLLECTION = 20_000
"""With Python's 700, the garbage collector takes a twentieth of the tests' own CPU time."""


@pytest.fixture(scope="session")
def files_with_internet(request: pytest.FixtureRequest) -> set[Path]:
    return {item.path for item in request.session.items if item.get_closest_marker("internet")}


@pytest.fixture(scope="session")
def unused_authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """A CA that signs nothing. httpx rejects an empty file of CAs."""
    return Authority(tmp_path_factory.mktemp("system-ca"), "unused")


@pytest.fixture(scope="module", autouse=True)
def no_public_authorities(
    request: pytest.FixtureRequest, files_with_internet: set[Path], unused_authority: Authority
) -> Iterator[None]:
    """Replace the system's CAs with an unused one, except in files with tests that use the internet.

    Every node and HTTP client parses them all, which takes a third of a forked node's start.
    """
    with pytest.MonkeyPatch.context() as patch:
        if request.path not in files_with_internet:
            patch.setenv("SSL_CERT_FILE", str(unused_authority.ca))
            patch.setenv("SSL_CERT_DIR", str(unused_authority.folder))
        yield


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Hide what earlier files left in memory from the garbage collector, which some tests run for each example."""
    gc.collect()
    gc.freeze()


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


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    """Threads in which fake sources send."""
    with ThreadPoolExecutor(8) as executor:
        yield executor


@pytest.fixture
def no_holes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A file system that cannot free or find unused parts of a file, such as vfat (fallocate(2), lseek(2))."""

    def fail(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    def next_data(file: OpenFile, offset: int) -> int | None:
        return offset if offset < os.fstat(file.fileno()).st_size else None

    monkeypatch.setattr(OpenFile, "_fallocate", fail)
    monkeypatch.setattr(OpenFile, "next_data", next_data)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--late-threads", action="store_true", help="delay the results of threads, to find tests that look too early"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "internet: downloads a model, an image or packages from outside this machine")
    hypothesis.settings.register_profile(
        "busy",
        # If the variable CI is set, the parent would otherwise be a profile that ignores the seed.
        parent=hypothesis.settings.get_profile("default"),
        # By default, hypothesis fails a test whose example takes 200 ms, as any can on a busy machine.
        deadline=None,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
        max_examples=sized(40, soak=400),
    )
    hypothesis.settings.load_profile("busy")
    # A script that starts tests in the background makes them and all their children ignore SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_sessionstart(session: pytest.Session) -> None:
    stretching.remember_results()
    if session.config.getoption("--late-threads"):
        late_threads.switch_on()


def pytest_report_header() -> str:
    return f"PEERD_TEST_SEED={SEED}"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide modules and tests from the garbage collector. Each scan of them would stop a test's event loop."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(ALLOCATIONS_PER_COLLECTION)
        gc.enable()


def pytest_itemcollected(item: pytest.Function) -> None:
    if "real_model" in item.fixturenames:
        item.add_marker("internet")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Comes first, so that the wait for programs does not count against a test's time-out."""
    needs.running_tier = tiers.tier_of(item)
    if needs.running_tier >= tiers.Tier.SMOKE:
        needs.wait_for_programs()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of all running servers to the report of a failed test."""
    report = yield
    if report.failed:
        report.sections += [(f"log of {program.name}", program.tail()) for program in RUNNING]
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    print_tables(terminalreporter)
    print_slowest_files(terminalreporter)
    needs.print_skipped(terminalreporter)
