"""Fixtures: three nodes in two zones, a registry that can be paused, a hub, and a browser."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.admin.conftest import images as images
from tests.admin.images import NAME, GatedRegistry
from tests.conftest import Cluster
from tests.support.hub import Hub, running_hub
from tests.support.nodes import INSECURE, PATIENT, Node
from tests.web.browser import WIDE, Browser, running_browser


@pytest.fixture(scope="module")
def hub() -> Iterator[Hub]:
    with running_hub() as server:
        yield server


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, images: GatedRegistry, hub: Hub) -> list[Node]:
    zones = [[*INSECURE, "--zone", zone] for zone in ("west-1", "west-1", "west-2")]
    registry = f"{NAME}=http://127.0.0.1:{images.port}"
    options = ("--registry", registry, "--cache-size", "256MiB", "--chunk-size", "1MiB", "--tag-ttl", "1s")
    return cluster(3, *PATIENT, *options, "--hub", f"hf={hub.url}", "--upstream-allow", "localhost:*", trust=zones)


@pytest.fixture(scope="module")
def browser(new_folder: Callable[[], Path]) -> Iterator[Browser]:
    with running_browser(new_folder()) as running:
        yield running


def unfold(browser: Browser) -> None:
    browser.run("document.querySelectorAll('.panel:not([open]) > summary').forEach(one => one.click())")


def open_unfolded(browser: Browser, node: Node) -> None:
    browser.open(f"http://{node.netloc}/")
    browser.wait_until(lambda: browser.text("#live") == "live", "live")
    unfold(browser)


@pytest.fixture
def page(browser: Browser, nodes: list[Node]) -> Browser:
    """The page of the first node, completely displayed."""
    browser.use_screen(WIDE)
    open_unfolded(browser, nodes[0])
    browser.wait_for("#tile-health", "3 nodes alive")
    return browser
