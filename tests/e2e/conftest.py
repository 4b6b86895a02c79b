"""One real cluster for all scenarios. `make e2e` runs them; docs/development/build.md describes it."""

import os
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.containerd.network import Network, network
from tests.e2e import programs
from tests.e2e.cluster import Cluster
from tests.e2e.control_plane import ControlPlane
from tests.e2e.images import build_images
from tests.e2e.installation import LAST_RELEASE, Installation
from tests.e2e.upstreams import Upstreams
from tests.support.releases import Release
from tests.upstream.certificates import Authority


@pytest.fixture(scope="session", autouse=True)
def _requirements() -> None:
    """End the run with one message, instead of failing each test."""
    if "PEERD_E2E_CONTAINED" not in os.environ:
        pytest.exit("Run these tests with `make e2e`, which removes the cluster whatever happens.")
    try:
        programs.search_path()
        programs.network_plugins()
    except pytest.fail.Exception as missing:
        pytest.exit(str(missing))


@pytest.fixture(scope="session")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Path:
    folder = tmp_path_factory.mktemp("images")
    build_images(folder, authority.ca, LAST_RELEASE)
    return folder


@pytest.fixture(scope="session")
def lan() -> Iterator[Network]:
    """The network of the cluster and its upstreams. It has no route to any other."""
    with network() as lan:
        yield lan


@pytest.fixture(scope="session")
def upstreams(
    tmp_path_factory: pytest.TempPathFactory, lan: Network, images: Path, authority: Authority
) -> Iterator[Upstreams]:
    with ExitStack() as stack:
        yield Upstreams(stack, lan, tmp_path_factory.mktemp("upstreams"), images / "data", authority)


@pytest.fixture(scope="session")
def cluster(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    lan: Network,
    upstreams: Upstreams,
    authority: Authority,
) -> Iterator[Cluster]:
    with ExitStack() as stack:
        control = ControlPlane(stack, lan.host(100), tmp_path_factory.mktemp("control"), authority, upstreams.addresses)
        cluster = Cluster(stack, lan, tmp_path_factory.mktemp("cluster"), control)
        yield cluster
    if not request.config.getoption("keyword") and not request.session.testsfailed:
        assert not cluster.untried, "no scenario runs these commands of the manual"


@pytest.fixture(scope="class")
def peerd(cluster: Cluster) -> Iterator[Installation]:
    """Not installed yet. The tests of a class share it, and any other test has its own."""
    installation = Installation(cluster)
    yield installation
    installation.erase()


@pytest.fixture(scope="session")
def release(request: pytest.FixtureRequest) -> Release | None:
    """The last release if `--last-release` asks for it, or None for this tree."""
    return LAST_RELEASE if request.config.getoption("--last-release") else None


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "let TestBrokenPeerd and TestCompanyCluster install the last release"
    parser.addoption("--last-release", action="store_true", help=text)


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.system)
    # Without the fixtures, which download and build for a long time on a new machine.
    item.add_marker(pytest.mark.timeout(2400, func_only=True))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and report.when != "teardown" and (cluster := item.funcargs.get("cluster")):
        report.sections.append(("the cluster", cluster.describe()))
    return report
