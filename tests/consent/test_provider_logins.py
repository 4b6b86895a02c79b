"""A registry's response counts against a node only if its credential provider had given it a password."""

from pathlib import Path

import pytest

from tests.consent.in_process import local_node
from tests.support import made
from tests.support.origin import Origin, always, file
from tests.support.providers import Plugin
from tests.support.providers import response as plugin_response
from tests.support.waiting import wait_until
from tests.upstream.conversation import Asked, Wire, response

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
        registry.at(PATH, always(response(404)))
        wait_until(lambda: not is_served())
        node.restart()  # It repeats the 404 for a moment.
        registry.at(PATH, always(response(500)))
        assert is_served() is not has_password
