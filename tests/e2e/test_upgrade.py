"""The upgrade from the last release, and the way back."""

import itertools
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.docs.markdown import Page
from tests.e2e.cluster import Cluster
from tests.e2e.images import CURRENT, image_of_release
from tests.e2e.installation import ALL_AT_ONCE, LAST_RELEASE, Installation
from tests.e2e.pods import run_on, spec
from tests.e2e.upstreams import MIB, Upstreams

CA_AND_KEY = {"peerd-127.30.0.1.pem", ".peerd-127.30.0.1.key"}

AFTER_ROLLOUT_SECONDS = 60
"""The manual's pause before a takeover. The DaemonSet controller keeps only the earliest of its timers for
`minReadySeconds`, so one that is left from the install can make it miss that the new pods have become available."""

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


def replace_pods(cluster: Cluster, peerd: Installation, change: Callable[[], object]) -> None:
    """Call `change`, and wait until the pods from before have ended. With a takeover, they outlast the rollout."""
    old_pods = peerd.pod_names()
    change()
    peerd.wait_for_rollout()
    cluster.wait_until(peerd.pod_names, "the old pods end", holds=old_pods.isdisjoint)


@pytest.mark.parametrize("takes_over", [False, True], ids=["restart", "takeover"])
def test_upgrade_rollback_and_uninstall(
    cluster: Cluster, peerd: Installation, upstreams: Upstreams, takes_over: bool
) -> None:
    options = f"{ALL_AT_ONCE} --set peerd.takeOver={str(takes_over).lower()}"
    peerd.install_for_production(options, LAST_RELEASE)
    old_entries = [node.mirror_entries() for node in cluster.nodes]
    cached = upstreams.push(f"quay.io/acme/cached-{takes_over:d}:1")
    peerd.run(f"preheat {cached.name}")

    if takes_over:
        time.sleep(AFTER_ROLLOUT_SECONDS)
    cluster.follow("docs/upgrading.md", "debug POD")
    values = Page.named("docs/upgrading.md").blocks("yaml")[0]
    # A takeover needs 35 seconds for each round, so it has only one.
    upgrade = partial(peerd.apply, values, "" if takes_over else "--set peerd.maxUnavailable=1")
    during_pulls(cluster, upstreams, partial(replace_pods, cluster, peerd, upgrade))
    cluster.follow("docs/upgrading.md", "rollout status")
    assert images_of(peerd) == {CURRENT}
    assert "Sharing works" in peerd.run("selftest")
    assert peerd_urls(cluster) == {"https://127.30.0.1:61000"}
    assert [node.mirror_entries() for node in cluster.nodes] == [old | CA_AND_KEY for old in old_entries]
    app = upstreams.push(f"quay.io/acme/over-tls-{takes_over:d}:1")
    run_on(cluster, cluster.nodes, spec(app.name))
    assert app.copies() < len(cluster.nodes), "the pulls have gone through peerd"

    rollback = partial(cluster.shell, "helm rollback peerd")
    during_pulls(cluster, upstreams, partial(replace_pods, cluster, peerd, rollback))
    assert images_of(peerd) == {image_of_release(LAST_RELEASE)}
    assert peerd_urls(cluster) == {"http://127.0.0.1:30000"}
    assert [node.mirror_entries() - CA_AND_KEY for node in cluster.nodes] == old_entries
    run_on(cluster, cluster.nodes, spec(cached.name))
    assert 1 <= cached.copies() < 2, "the caches have survived both changes"

    uninstall = partial(cluster.shell, "helm uninstall peerd --wait")
    during_pulls(cluster, upstreams, uninstall)
    assert [node.mirror_entries() - CA_AND_KEY for node in cluster.nodes] == [set()] * 3

    # That was the last release's uninstall, which does not know the CA.
    peerd.begin_install(options)
    peerd.wait_for_one_cluster()
    assert peerd_urls(cluster) == {"https://127.30.0.1:61000"}
    during_pulls(cluster, upstreams, uninstall)
    assert [node.mirror_entries() for node in cluster.nodes] == [set()] * 3
    run_on(cluster, cluster.nodes, spec(upstreams.push(f"quay.io/acme/afterwards-{takes_over:d}:1").name))
