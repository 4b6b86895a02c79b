"""Each probe that fails is a warning event, so none may fail while a pod starts or ends."""

import subprocess
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.helm.chart import render, serve_of
from tests.helm.conftest import Rendered
from tests.support.ports import free_port


def test_startup_probe_waits_until_peerd_is_ready() -> None:
    port, statuses = free_port(), [503, 503, 200]

    class Starting(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(statuses.pop(0) if self.path == "/readyz" else 404)
            self.end_headers()

    container = serve_of(render({"peerd": {"addresses": {"metrics": f"127.0.0.1:{port}"}}}))
    with subprocess.Popen(["timeout", "60", *container["startupProbe"]["exec"]["command"]]) as probe:
        with pytest.raises(subprocess.TimeoutExpired):
            probe.wait(1)  # Nothing listens yet.
        with HTTPServer(("127.0.0.1", port), Starting) as server:
            server.timeout = 20
            for _ in range(len(statuses)):
                server.handle_request()
    assert (probe.returncode, statuses) == (0, [])


def test_no_delay_and_no_probe_of_pods_that_end(rendered: Rendered) -> None:
    """The kubelet stops the other probes when a pod is deleted, but not that of readiness."""
    container = serve_of(rendered("defaults"))
    assert "readinessProbe" not in container
    assert "initialDelaySeconds" not in container["startupProbe"]
