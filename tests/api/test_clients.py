"""Recognition of clients that fall back to the registry after a 404."""

import pytest

from app.routes.responses.clients import falls_back


@pytest.mark.parametrize(
    ("agent", "range_", "expected"),
    [
        pytest.param("containerd/1.6.20~ds1", None, True, id="containerd 1.6"),
        pytest.param("containerd/v1.7.27-k3s1", None, True, id="k3s"),
        pytest.param("containerd/v2.1.4", "bytes=0-", True, id="containerd 2.1, first request of a layer"),
        pytest.param("containerd/v2.1.4", "bytes=8388608-", False, id="containerd 2.1, a later range"),
        pytest.param("containers/5.23.1 (github.com/containers/image)", None, False, id="skopeo and Podman"),
        pytest.param("cri-o/1.31.0 go/go1.22 os/linux arch/amd64", None, False, id="CRI-O"),
        pytest.param("buildkit/v0.22", None, False, id="BuildKit"),
        pytest.param("docker/28.2.2 go/go1.24.3 os/linux arch/amd64", None, False, id="Docker"),
        pytest.param("Go-http-client/1.1", "bytes=0-1", False, id="stargz-snapshotter"),
        pytest.param("not-containerd/1", None, False, id="another name that contains it"),
        pytest.param(None, None, False, id="no name"),
    ],
)
def test_which_requests_fall_back(agent: str | None, range_: str | None, expected: bool) -> None:
    given = {b"user-agent": agent, b"range": range_}
    assert falls_back([(name, value.encode()) for name, value in given.items() if value is not None]) is expected
