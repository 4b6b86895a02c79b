from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.releases import Programs, containerd_1


@pytest.fixture(scope="module")
def programs(request: pytest.FixtureRequest) -> Programs:
    """The programs of Debian's containerd; with `with_each_release` also of the current release."""
    find: Callable[[], Programs] = getattr(request, "param", containerd_1)
    return find()


@pytest.fixture
def absent_containerd(programs: Programs) -> Iterator[Containerd]:
    """A containerd that has not been started."""
    containerd = Containerd(programs=programs)
    yield containerd
    containerd.close()


@pytest.fixture
def containerd(absent_containerd: Containerd) -> Containerd:
    absent_containerd.start()
    return absent_containerd


@pytest.fixture(scope="module")
def running_containerd(programs: Programs) -> Iterator[Containerd]:
    """A containerd for all tests of a file."""
    with closing(Containerd(programs=programs)) as containerd:
        containerd.start()
        yield containerd
