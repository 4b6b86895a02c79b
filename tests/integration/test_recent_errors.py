"""Failed requests are reported in the node's status, once each, with the reason and without secrets."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from app.content.url_names import public_name
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, always
from tests.support.ports import free_port
from tests.support.trap import FORBIDDEN_HOST, trap
from tests.upstream.conversation import response

pytestmark = pytest.mark.system

ABSENT = f"sha256:{'0' * 64}"


@pytest.fixture
def node(new_folder: Callable[[], Path], origin: Origin) -> Iterator[Node]:
    registries = (f"origin.test={origin.url}", f"away.test=http://127.0.0.1:{free_port()}")
    options = [word for one in registries for word in ("--registry", one)]
    with running_alone(new_folder(), *options) as node:
        yield node


def reported_errors(node: Node) -> list[dict[str, Any]]:
    """The recent errors in the node's status that are about responses."""
    recent = json.loads(node.ask("/api/v1/status").body)["recent_errors"]
    return [one for one in recent if "failed with status" in one["message"]]


def test_unreachable_registry_is_reported(node: Node) -> None:
    assert node.ask(f"/v2/team/app/blobs/{ABSENT}?ns=away.test").status == 404
    (one,) = node.program.wait_until(lambda: reported_errors(node), "reporting the error")
    assert one["count"] == 1
    assert one["message"].startswith(f"GET /v2/team/app/blobs/{ABSENT}?ns=away.test failed with status 404: ")
    assert "cannot be reached: Connection refused; peerd has no record" in one["message"]


def test_refusal_of_upstream_is_reported(node: Node, origin: Origin) -> None:
    path = f"/v2/private/app/blobs/{ABSENT}"
    origin.at(path, always(response(403)))
    assert node.ask(f"{path}?ns=origin.test").status == 404
    (one,) = node.program.wait_until(lambda: reported_errors(node), "reporting the error")
    assert "403" in one["message"]


def test_reported_url_has_no_signature(node: Node) -> None:
    url = f"http://127.0.0.1:{free_port()}/file"
    reply = node.ask(
        f"/blobs/{url}?sv=1&sig=of-somebody&X-Other=hidden", headers={"X-MS-Peerd-CorrelationId": "pull-42"}
    )
    assert reply.status == 502
    (one,) = node.program.wait_until(lambda: reported_errors(node), "reporting the error")
    assert one["message"].startswith(f"GET /blobs/{public_name(url)} failed with status 502: ")
    log = node.program.log.read_text()
    assert "of-somebody" not in log
    assert "hidden" not in log


def test_missing_content_and_invalid_requests_are_not_reported(node: Node, origin: Origin) -> None:
    for target, status in (
        (f"/v2/team/app/blobs/{ABSENT}?ns=origin.test", 404),
        ("/v2/team/app/manifests/v1?ns=origin.test", 404),
        ("/v2/team/app/blobs/sha256:xyz?ns=origin.test", 400),
        (f"/blobs/{origin.url}/nothing", 404),
    ):
        assert node.ask(target).status == status, target
    with trap() as port:
        assert node.ask(f"/blobs/http://{FORBIDDEN_HOST}:{port}/file").status == 403
    assert reported_errors(node) == []
