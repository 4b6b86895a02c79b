"""Real nodes keep and preheat private images of docker-registry with the kubelet's credential provider."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from app.upstream.auth.providers import usable_providers
from tests.keep.lists import QUICK, goals, peerd, wait, write_list
from tests.support.nodes import INSECURE, Node, end_node, joining, running_nodes, start_node, wait_until_agreed
from tests.support.oci import build_image
from tests.support.providers import Plugin, response
from tests.support.registry import AUTHORIZATION, PASSWORD, USER, running_registry
from tests.support.waiting import WITHIN_SECONDS

pytestmark = pytest.mark.system

HOST = "cloud.test"
KEPT = f"{HOST}/kept:1"
IMAGE = build_image(seed="kept")
CHALLENGE_SECONDS = 60
"""How long a node repeats a registry's challenge from memory."""


def statuses(node: Node, **headers: str) -> set[int]:
    headers |= {"User-Agent": "containerd/2", "Cache-Control": "max-stale"}
    paths = ["manifests/1", *(f"blobs/{one}" for one in IMAGE.layers)]
    return {node.ask(f"/v2/kept/{path}?ns={HOST}", headers=headers).status for path in paths}


def test_node_without_a_password_gets_a_kept_image_only_in_an_outage(tmp_path: Path) -> None:
    IMAGE.publish(tmp_path / "data", "kept", "1")
    build_image(seed="other").publish(tmp_path / "data", "other", "1")
    working, failing = (Plugin(tmp_path / name, HOST) for name in ("working", "failing"))
    working.prints(response({HOST: PASSWORD}, USER, cacheKeyType="Image", cacheDuration="0s"))
    other_role = Plugin(tmp_path / "other", HOST, env=[{"name": "AWS_PROFILE", "value": "other"}])
    with ExitStack() as stack:
        registry = stack.enter_context(running_registry(tmp_path, with_password=True))
        listed = write_list(tmp_path / "peerd.yaml", [{"image": KEPT, "node-selector": {"holds": "yes"}}])
        options = (*listed, *QUICK, "--registry", f"{HOST}={registry.url}")
        (keeper,) = stack.enter_context(
            running_nodes(tmp_path, 1, *options, *working.options, "--node-label", "holds=yes")
        )
        wait(keeper, KEPT)
        assert goals(keeper)[KEPT]["ready_for"] == "nodes"
        preheat = peerd(keeper, "preheat", f"{HOST}/other:1")
        assert preheat.returncode == 0, preheat.stderr

        def join(number: int, plugin: Plugin) -> Node:
            own = [*INSECURE, *joining(keeper, "static"), *options, *plugin.options]
            node = start_node(tmp_path, f"node-{number}", f"127.0.0.{number}", own)
            stack.callback(end_node, node)
            node.program.wait_until_ready()
            node.program.wait_until(lambda: KEPT in goals(node), "with its list")
            return node

        same, other = join(2, failing), join(3, other_role)
        wait_until_agreed([keeper, same, other])
        assert statuses(same) == {401}
        same.wait_for_metric("peerd_findings", 1, kind="credential_provider", verdict="warning")

        registry.program.end()
        same.program.wait_until(
            lambda: statuses(same) == {200},
            "serving the image once it has forgotten the 401",
            seconds=CHALLENGE_SECONDS + WITHIN_SECONDS,
        )
        assert 200 not in statuses(other)
        (provider,) = usable_providers(working.config)
        for forged in (provider.identity, provider.identity.lstrip("\0")):
            assert 200 not in statuses(other, Authorization=forged)

    written = [one for one in (*tmp_path.glob("node-*"), *tmp_path.glob("node-*/**/*")) if one.is_file()]
    secrets = PASSWORD.encode(), AUTHORIZATION.split()[1].encode()
    assert not [file for file in written for secret in secrets if secret in file.read_bytes()]
