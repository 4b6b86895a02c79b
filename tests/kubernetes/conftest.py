from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kubernetes.fake_server import FakeApiServer
from tests.kubernetes.kube_apiserver import KubeApiserver, running_kube_apiserver


@pytest.fixture
def fake_server(tmp_path: Path) -> Iterator[FakeApiServer]:
    folder = tmp_path / "api-server"
    folder.mkdir()
    with FakeApiServer(folder).running() as fake_server:
        yield fake_server


@pytest.fixture(scope="module")
def kube_apiserver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubeApiserver]:
    with running_kube_apiserver(tmp_path_factory.mktemp("kube-apiserver")) as server:
        yield server


@pytest.fixture(params=["fake_server", pytest.param("kube_apiserver", marks=pytest.mark.system)])
def server(request: pytest.FixtureRequest) -> FakeApiServer | KubeApiserver:
    """The fake API server, and a real one."""
    running_server: FakeApiServer | KubeApiserver = request.getfixturevalue(request.param)
    return running_server
