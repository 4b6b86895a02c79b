"""A node with a low limit for open files, and clients with many open connections."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, file

pytestmark = pytest.mark.system

DATA = made.content("few files", 200_000)


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path]) -> Iterator[Node]:
    """A node with a low soft limit, like in pods of containerd 2."""
    with running_alone(new_folder(), around=["prlimit", "--nofile=256:1024"]) as node:
        yield node


def test_soft_limit_is_raised(node: Node) -> None:
    limits = Path(f"/proc/{node.program.pid}/limits").read_text()
    (line,) = (line for line in limits.splitlines() if line.startswith("Max open files"))
    assert line.split()[3:5] == ["1024", "1024"]


def test_requests_succeed_with_many_open_connections(node: Node, origin: Origin) -> None:
    url = origin.at("/few-files", file(DATA, ETag='"1"'))
    with ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(node.connect()).ask("/healthz")
        assert node.ask("/healthz").status == 200
        assert node.ask(f"/blobs/{url}").body == DATA
