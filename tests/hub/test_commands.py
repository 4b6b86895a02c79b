"""`peerd pull` and `peerd preheat` with models."""

import json
import random
from functools import partial

import pytest

from tests.hub.commands import peerd
from tests.support.hub import Hub
from tests.support.nodes import Node

pytestmark = pytest.mark.system

WEIGHTS = random.Random(2).randbytes(2 << 20)
FILES = {"config.json": b"{}", "a b/c.txt": b"words", "d.txt": b"d", "model.safetensors": WEIGHTS}


@pytest.mark.parametrize("kind", ["datasets", "spaces", "kernels"])
def test_each_kind_of_repository_is_pulled_for_an_outage(hub: Hub, nodes: list[Node], kind: str) -> None:
    hub.repository(f"{kind}/org/other").push({"a.txt": kind.encode()})
    pull = peerd(nodes[0], "pull", f"hf://{kind}/org/other")
    assert pull.returncode == 0, pull.stderr
    hub.stop()
    try:
        assert nodes[0].ask(f"/hf/{kind}/org/other/resolve/main/a.txt").body == kind.encode()
    finally:
        hub.start()


def test_models_are_preheated_and_pulled(hub: Hub, patient_nodes: list[Node]) -> None:
    commit = hub.repository("org/preheated").push(FILES)
    preheat = peerd(patient_nodes[0], "preheat", "hf://org/preheated")
    assert preheat.returncode == 0, preheat.stderr
    assert {one["state"] for one in json.loads(preheat.stdout)["nodes"]} == {"finished"}
    assert hub.copies(WEIGHTS) == 1
    hub.stop()
    try:
        pull = peerd(patient_nodes[2], "pull", "hf://org/preheated")
    finally:
        hub.start()
    assert pull.returncode == 0, pull.stderr
    (pulled,) = json.loads(pull.stdout)["pulled"]
    assert pulled["reference"] == f"hf://org/preheated@{commit}"
    assert sum(part["size_bytes"] for part in pulled["parts"]) == sum(map(len, FILES.values()))
    assert "upstream" not in pulled["bytes_by_source"]


def test_gated_model_is_copied_to_nodes_without_the_token(hub: Hub, patient_nodes: list[Node]) -> None:
    weights = WEIGHTS[::-1]
    wanted = {"config.json": b"{1}", "a b/c.json": b"{2}", "model.safetensors": weights}
    unwanted = {"model.bin": weights[1:], "onnx/config.json": b"{3}"}
    hub.repository("org/gated", tokens=frozenset({"hf_right"})).push(wanted | unwanted)
    arguments = ("hf://org/gated", "--include", "*.json", "--include", "*.safetensors", "--exclude", "onnx/")
    preheat = peerd(patient_nodes[0], "preheat", *arguments, token="hf_right")
    assert preheat.returncode == 0, preheat.stderr
    assert [one["done_bytes"] for one in json.loads(preheat.stdout)["nodes"]] == [sum(map(len, wanted.values()))] * 3
    assert (hub.copies(weights), hub.copies(unwanted["model.bin"])) == (1, 0)
    assert patient_nodes[2].ask("/hf/org/gated/resolve/main/model.safetensors").status == 401
    hub.stop()
    try:
        with patient_nodes[0].program.stopped(), patient_nodes[1].program.stopped():
            pull = peerd(patient_nodes[2], "pull", *arguments, token="hf_right")
            assert peerd(patient_nodes[2], "pull", *arguments, token="hf_wrong").returncode == 1
    finally:
        hub.start()
        for node in patient_nodes:
            node.program.wait_until(partial(node.sees_alive, 3), "seeing 3 members alive")
    assert pull.returncode == 0, pull.stderr
    assert len(json.loads(pull.stdout)["pulled"][0]["parts"]) == len(wanted)
    for node in patient_nodes:
        for file in (node.program.log, *node.program.log.with_suffix("").rglob("*")):
            assert not file.is_file() or b"hf_right" not in file.read_bytes()


def test_second_preheat_gives_all_nodes_the_new_token(hub: Hub, nodes: list[Node]) -> None:
    hub.repository("org/rotated", tokens=frozenset({"hf_old", "hf_new"})).push({"config.json": b"{4}"})
    for token in ("hf_old", "hf_new"):
        assert peerd(nodes[0], "preheat", "hf://org/rotated", token=token).returncode == 0
    hub.stop()
    try:
        with nodes[0].program.stopped():
            reply = nodes[2].ask("/hf/org/rotated/resolve/main/config.json", headers={"Authorization": "Bearer hf_new"})
    finally:
        hub.start()
        for node in nodes:
            node.program.wait_until(partial(node.sees_alive, 3), "seeing 3 members alive")
    assert reply.body == b"{4}"


@pytest.mark.parametrize("command", ["preheat", "pull"])
def test_patterns_that_select_nothing_are_an_error(hub: Hub, nodes: list[Node], command: str) -> None:
    hub.repository("org/selected").push(FILES)
    assert "leave no file" in peerd(nodes[0], command, "hf://org/selected", "--include", "*.gguf").stderr
    assert "select files of models" in peerd(nodes[0], command, "alpine", "--include", "*.gguf").stderr


def test_errors_name_invalid_models(hub: Hub, nodes: list[Node]) -> None:
    hub.repository("org/private", tokens=frozenset({"hf_right"})).push(FILES)
    assert "GatedRepo" in peerd(nodes[0], "preheat", "hf://org/private").stderr
    assert "is restricted" in peerd(nodes[0], "pull", "hf://org/private").stderr
    for command in ("preheat", "pull"):
        assert "is not a hub of this node" in peerd(nodes[0], command, "other://org/private").stderr
    assert "expected hf://owner/name" in peerd(nodes[0], "pull", "hf://a/b/c").stderr


@pytest.mark.parametrize(
    ("page", "reason"),
    [
        pytest.param(b"<html>Log in</html>", "not JSON", id="a login page"),
        pytest.param(b'{"error": "busy"}', "not a list of files", id="an object"),
        pytest.param(b"[{}]", "not a list of files", id="an entry without a type"),
    ],
)
def test_preheat_reports_invalid_list_of_files(hub: Hub, nodes: list[Node], page: bytes, reason: str) -> None:
    name = f"org/unlisted-{len(page)}"  # The nodes may still remember the commit of the previous case.
    commit = hub.repository(name).push({"config.json": page})
    hub.pages[f"api/models/{name}/tree/{commit}"] = page
    preheat = json.loads(peerd(nodes[0], "preheat", f"hf://{name}").stdout)
    assert reason in preheat["nodes"][0]["error"]
    assert not [node for node in preheat["nodes"] if "stopped" in node["error"]]


def test_login_page_is_not_remembered(hub: Hub, nodes: list[Node]) -> None:
    commit = hub.repository("org/hidden").push(FILES)
    hub.pages[f"api/models/org/hidden/tree/{commit}"] = b"<html>Log in</html>"
    assert peerd(nodes[0], "preheat", "hf://org/hidden").returncode == 1
    hub.pages.clear()
    preheat = peerd(nodes[0], "preheat", "hf://org/hidden")
    assert preheat.returncode == 0, preheat.stderr
