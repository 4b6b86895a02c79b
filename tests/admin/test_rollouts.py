"""The summary of a rollout."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from app.admin.pull_lists import PullLists
from app.api.models import PullList
from app.cli.commands.pulls import _show
from app.content.digest import Digest
from app.errors import SourceUnavailable
from app.observability.formats import BlobDownload, reported_id
from app.observability.upstream_copies import UpstreamDownloads
from app.pull_tracker.record import Bytes, Pull
from tests.admin.other_nodes import FakeOtherNodes

V2 = Pull(image="r.test/app:v2", registry="r.test", digest=Digest.of(b"2"), began_at=100, seconds=1, bytes=Bytes())
V1 = replace(V2, image="r.test/app:v1", digest=Digest.of(b"1"), began_at=10, seconds=500)
FAILED = replace(V2, digest=None, state="failed", error="no source sent the image")
LAYER = BlobDownload(reported_id("layer"), size=1000, received=500, at=100)


def node(pulls: Sequence[Pull], *downloads: BlobDownload, others: Any = None) -> PullLists:
    items = MagicMock(shown_names=lambda names, _: names, parts_of=AsyncMock(return_value=["layer", "base"]))
    received = UpstreamDownloads("auto")
    received.restore(downloads)
    return PullLists("me", lambda: pulls, items, received, others or FakeOtherNodes())


class Others(FakeOtherNodes):
    """The node "terse" sends its pulls, and declines the requests for the copies."""

    def __init__(self, nodes: dict[str, PullLists]) -> None:
        self.nodes = nodes

    def live(self) -> dict[str, str]:
        return dict.fromkeys(self.nodes, "")

    async def pulls(self, name: str, request: Any) -> Any:
        return self.nodes[name].for_other_node(request)

    async def image_blobs(self, name: str, request: Any) -> Any:
        return await self.nodes[name].blobs_of(request)

    async def downloads(self, name: str, request: Any) -> Any:
        if name == "terse":
            raise SourceUnavailable
        return self.nodes[name].downloads_of(request)


async def listed(**nodes: PullLists) -> PullList:
    return await node([], others=Others(nodes)).for_client(1, [], "r.test/app", has_key=False)


async def test_summary_of_300_nodes_is_short_and_does_not_depend_on_the_limit(
    capsys: pytest.CaptureFixture[str],
) -> None:
    nodes = {f"n{place}": node([replace(V2, seconds=place / 10), V1]) for place in range(1, 294)}
    _show(
        await listed(
            **nodes,
            retried=node([replace(V2, began_at=110, seconds=50), FAILED]),
            failing=node([replace(FAILED, began_at=120), FAILED]),
            running=node([replace(V2, state="running")]),
            late=node([replace(V1, began_at=200)]),
            helper=node([], LAYER, BlobDownload(reported_id("base"), 9000, 9000, at=10)),
            other_helper=node([], replace(LAYER, received=1000), replace(LAYER, blob="of another image")),
        ),
        is_cluster=True,
    )
    image, *lines = capsys.readouterr().out.partition("\n\n")[0].splitlines()
    assert image.startswith(f"image     r.test/app:v2 ({str(V2.digest)[:19]}), first pulled ")
    assert lines == [
        "nodes     294 complete, 1 running, 1 failed, 4 without a pull",
        "median    14.8 s",
        "slowest   50.0 s on retried",
        "copies    1.50 (1.5 KiB from the registry)",
        "failures  3 pulls",
        "          failing: no source sent the image",
    ]


async def test_copies_include_bypasses_and_say_if_a_node_is_not_counted() -> None:
    bypassed = replace(V2, bytes=Bytes(bypassed=1000))
    found = await listed(a=node([V2], replace(LAYER, received=1000)), b=node([bypassed]), terse=node([V2], LAYER))
    copies = cast("Any", found.rollout).copies.model_dump()
    assert copies == {"count": 2, "registry_bytes": 2000, "bypassed_bytes": 1000, "complete": False}


async def test_tag_that_was_never_resolved_has_failures_but_no_figures() -> None:
    rollout = (await listed(a=node([FAILED, V1]))).rollout
    assert rollout is not None
    assert (rollout.image, rollout.failed_pulls, rollout.median_seconds, rollout.copies) == (V2.image, 1, None, None)


def rollout_of(found: PullList) -> tuple[str | None, float, int]:
    assert found.rollout is not None
    return found.rollout.image, found.rollout.started_at.timestamp(), found.rollout.nodes


async def test_summary_after_a_rollback_is_about_the_rollback() -> None:
    found = await listed(
        a=node([replace(V1, began_at=200, seconds=2), V2, V1]),
        b=node([replace(V1, began_at=210, seconds=2), V1]),
        not_yet=node([V2, V1]),
    )
    assert rollout_of(found) == (V1.image, 200, 2)


async def test_old_pod_that_restarts_during_a_rollout_costs_the_summary_no_pull() -> None:
    found = await listed(a=node([replace(V1, began_at=110), V2, V1]), b=node([replace(V2, began_at=120), V1]))
    assert rollout_of(found) == (V2.image, 100, 2)
