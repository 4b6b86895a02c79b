"""The upgrade from the last release, and the way back."""

import itertools
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tests.docs.markdown import Page
from tests.e2e.cluster import Cluster
from tests.e2e.images import CURRENT, image_of_release
from tests.e2e.installation import ALL_AT_ONCE, LAST_RELEASE, Installation
from tests.e2e.pods import run_on, spec
from tests.e2e.upstreams import MIB, Upstreams

_numbers = itertools.count()


def during_pulls(cluster: Cluster, upstreams: Upstreams, change: Callable[[], object]) -> None:
    """Start pods with ever new images on all nodes, until `change` returns. No pull may fail."""
    with ThreadPoolExecutor(1) as thread:
        changing = thread.submit(change)
        while not changing.done():
            app = upstreams.push(f"quay.io/acme/rolling-{next(_numbers)}:1", 8 * MIB)
            run_on(cluster, cluster.nodes, spec(app.name))
        changing.result()
    failures = cluster.get("events --field-selector reason=Failed")["items"]
    assert [one["message"] for one in failures if "rolling-" in one["message"]] == []


def images_of(peerd: Installation) -> set[str]:
    return {pod["spec"]["containers"][0]["image"] for pod in peerd.pods().values()}


def peerd_urls(cluster: Cluster) -> set[str]:
    """The addresses on loopback in the `hosts.toml` files of all nodes."""
    texts = (text for node in cluster.nodes for text in node.mirror_files().values())
    return {url for text in texts for url in re.findall(r"https?://127\.[\d.]+:\d+", text)}


def test_upgrade_rollback_and_uninstall(cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
    peerd.install_for_production(ALL_AT_ONCE, LAST_RELEASE)
    cached = upstreams.push("quay.io/acme/cached:1")
    peerd.run(f"preheat {cached.name}")

    cluster.follow("docs/upgrading.md", "debug POD")
    values = Page.named("docs/upgrading.md").blocks("yaml")[0]
    during_pulls(cluster, upstreams, lambda: peerd.apply(values, "--set peerd.maxUnavailable=1"))
    cluster.follow("docs/upgrading.md", "rollout status")
    assert images_of(peerd) == {CURRENT}
    assert "Sharing works" in peerd.run("selftest")
    assert peerd_urls(cluster) == {"https://127.30.0.1:61000"}
    app = upstreams.push("quay.io/acme/over-tls:1")
    run_on(cluster, cluster.nodes, spec(app.name))
    assert app.copies() < len(cluster.nodes), "the pulls have gone through peerd"

    cluster.shell("helm rollback peerd")
    during_pulls(cluster, upstreams, peerd.wait_for_rollout)
    assert images_of(peerd) == {image_of_release(LAST_RELEASE)}
    assert peerd_urls(cluster) == {"http://127.0.0.1:30000"}
    run_on(cluster, cluster.nodes, spec(cached.name))
    assert 1 <= cached.copies() < 2, "the caches have survived both changes"

    cluster.shell("helm uninstall peerd")
    assert [node.mirror_files() for node in cluster.nodes] == [{}] * 3
    run_on(cluster, cluster.nodes, spec(upstreams.push("quay.io/acme/afterwards:1").name))
