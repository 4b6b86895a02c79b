"""A node with default options, next to two that agree on another image."""

from pathlib import Path

import pytest

from tests.access.world import Image
from tests.support.nodes import running_nodes
from tests.support.origin import Origin

pytestmark = pytest.mark.system

# The order of the nodes differs for each name.
TAGS = [f"v{number}" for number in range(30)]


def test_node_believes_only_its_own_upstream(tmp_path: Path) -> None:
    right, wrong = Image.of("right").manifest, Image.of("wrong").manifest
    with Origin.running() as registry, Origin.running() as other:
        registry.manifest("app", wrong, *TAGS)  # An earlier version, which the registry still has by its digest.
        registry.manifest("app", right, *TAGS)
        other.manifest("app", wrong, *TAGS)
        misled = ["--registry", f"reg.test={other.url}", "--tag-ttl=30s"]
        each = [["--registry", f"reg.test={registry.url}"], misled, misled]
        with running_nodes(tmp_path, 3, each=each) as (node, *_):
            assert {node.ask(f"/v2/app/manifests/{tag}?ns=reg.test").body for tag in TAGS} == {right}
