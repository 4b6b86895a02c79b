"""A credential provider counts for each pull, and a registry's response counts against it only with its password."""

import os
from pathlib import Path

import pytest

from tests.access.in_process import local_node
from tests.support import made
from tests.support.oci import MANIFEST, document
from tests.support.origin import Origin, always, file
from tests.support.providers import Plugin
from tests.support.providers import response as plugin_response
from tests.support.waiting import wait_until
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import basic

LAYER = b"private"
PATH = f"/v2/team/app/blobs/{made.digest_of(LAYER)}"


async def private_layer(asked: Asked, wire: Wire) -> None:
    challenge = always(response(401, WWW_Authenticate='Basic realm="x"'))
    await (file(LAYER) if asked.authorization else challenge)(asked, wire)


@pytest.mark.parametrize("has_password", [True, False])
def test_hiding_404_ends_outage_access_only_with_a_password(tmp_path: Path, has_password: bool) -> None:
    plugin = Plugin(tmp_path / "plugin", "reg.test")
    plugin.prints(plugin_response({"reg.test": "password"}))
    options = *plugin.options, "--consent-ttl", "0s", "--mirror-timeout", "25s"
    with Origin.running() as registry, local_node(tmp_path, *options, "--registry", f"reg.test={registry.url}") as node:

        def is_served() -> bool:
            return node.ask(f"{PATH}?ns=reg.test").body == LAYER

        registry.at(PATH, private_layer)
        wait_until(is_served)
        plugin.runs("exit 1")
        if not has_password:
            node.restart()
        registry.at(PATH, always(response(404, Content_Type="application/json")))
        wait_until(lambda: not is_served())
        node.restart()  # It repeats the 404 for a moment.
        registry.at(PATH, always(response(500)))
        assert is_served() is not has_password


@pytest.mark.parametrize("anonymous_status", [401, 404])
@pytest.mark.parametrize(
    ("password", "is_served", "findings"),
    [("right", True, 0), ("wrong", False, 0), ("", False, 1)],
    ids=["accepted", "denied", "missing"],
)
def test_plugin_that_ends_after_the_pull(
    tmp_path: Path, anonymous_status: int, password: str, is_served: bool, findings: int
) -> None:
    manifest = document(layers=[])
    path = f"/v2/team/app/manifests/{made.digest_of(manifest)}"
    kubelet, own = basic("kubelet"), basic("me", password)
    is_answered = False

    async def private_manifest(asked: Asked, wire: Wire) -> None:
        if asked.authorization in (kubelet, basic("me", "right")):
            await file(manifest, Content_Type=MANIFEST, Docker_Content_Digest=made.digest_of(manifest))(asked, wire)
        else:
            status = 401 if asked.authorization or is_answered else anonymous_status
            await wire.send(response(status, WWW_Authenticate='Basic realm="x"'))

    plugin = Plugin(tmp_path / "plugin", "reg.test")
    os.mkfifo(output := plugin.folder / "output")
    plugin.runs("cat output")
    options = *plugin.options, "--consent-ttl", "0s", "--mirror-timeout", "25s"
    with Origin.running() as registry, local_node(tmp_path, *options, "--registry", f"reg.test={registry.url}") as node:

        def pull(authorization: str) -> bool:
            return node.ask(f"{path}?ns=reg.test", headers={"Authorization": authorization}).status == 200

        def checks() -> int:
            return sum(one.authorization == own for one in registry.asked_for(path))

        def faults() -> int:
            return len(node.health.by_kind()["credential_provider"])

        registry.at(path, private_manifest)
        assert pull(kubelet)
        assert (checks(), faults()) == (0, 0)
        is_answered = True
        answers = node.metric("peerd_consents_total")
        output.write_text(plugin_response({"reg.test": password}))
        wait_until(lambda: faults() or node.metric("peerd_consents_total") > answers)
        assert faults() == findings

        registry.at(path, always(response(500)))
        if is_served:
            wait_until(lambda: pull(basic("another kubelet")))
        else:
            assert not pull(basic("another kubelet"))
