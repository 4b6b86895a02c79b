"""When pulls before a machine's first peerd are a finding."""

from typing import Any

import pytest

from app.doctor import bypass_causes
from app.doctor.new_node import NewNode
from app.peer_rpc.documents import NodePulls
from app.pull_tracker.record import Bytes, Pull
from app.settings import load_settings

NOW = 10_000.0
OWN = "r.test/tools/p2p:1"


class Others:
    def __init__(self, uptime_seconds: float) -> None:
        self._answer = NodePulls([], uptime_seconds)

    def live(self) -> dict[str, str]:
        return {"silent": "", "a": ""}

    async def ask_all(self, *_: object) -> tuple[dict[str, NodePulls], dict[str, Any]]:
        return {"a": self._answer}, {}


@pytest.mark.parametrize(
    ("images", "uptime_seconds", "taint", "size_bytes"),
    [
        pytest.param([OWN, "r.test/app:1", "r.test/db:1"], 3600, None, 200, id="a machine joins"),
        pytest.param([OWN, "r.test/app:1"], 55, None, 0, id="a first install, where another node was quicker"),
        pytest.param(["r.test/pause:3.10", OWN], 3600, None, 0, id="only what peerd's pod needs"),
        pytest.param([OWN, "other.test/app:1"], 3600, None, 0, id="a registry that is not mirrored"),
        pytest.param([OWN, "r.test/kube-proxy:1"], 3600, "example.com/peerd", 0, id="a pod that tolerates the taint"),
    ],
)
async def test_finding(images: list[str], uptime_seconds: float, taint: str | None, size_bytes: int) -> None:
    settings = load_settings({"hosts": "r.test"}, {}).model_copy(update={"startup_taint": taint})
    now = [NOW]
    machine = NewNode(settings, "elsewhere.test/p2p:1", lambda: now[0])
    for number, image in enumerate(images):
        fields = {"image": image, "registry": image.partition("/")[0], "began_at": NOW - 60 + 10 * number}
        machine.pulled(Pull(**fields, bytes=Bytes(bypassed=100), is_before_peerd=True))
    await machine.ask(Others(uptime_seconds))
    assert [one.size_bytes for one in machine.findings() if "--startup-taint" in one.line] == [size_bytes] * bool(
        size_bytes
    )
    now[0] += bypass_causes.PASSING_SECONDS
    assert machine.findings() == []
