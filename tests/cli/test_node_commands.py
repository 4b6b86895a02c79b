"""The commands `status`, `purge` and `preheat`, with a node that responds with the examples of the API description."""

import json
from pathlib import Path
from typing import Any

import pytest

import app.api
from tests.cli.conftest import Peerd

API = json.loads((Path(app.api.__file__).parent / "openapi.json").read_text())
PREHEAT = {
    "id": "p1",
    "references": ["docker.io/library/app:v1"],
    "state": "running",
    "started_at": "2025-06-01T08:00:00Z",
    "finished_at": None,
    "nodes": [
        {
            "name": "node-a",
            "state": "running",
            "done_bytes": 1024,
            "total_bytes": 2048,
            "error": None,
            "left_out": None,
        },
        {"name": "node-b", "state": "waiting", "done_bytes": 0, "total_bytes": None, "error": None, "left_out": None},
    ],
}


def example(path: str) -> dict[str, Any]:
    """The example response in the API description."""
    content = API["paths"][path]["get"]["responses"]["200"]["content"]["application/json"]
    found: dict[str, Any] = content["example"]
    return found


@pytest.fixture
def node(api_node: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("COLUMNS", "140")  # Wide enough for cells without line breaks.
    for name in ("status", "members", "transfers"):
        api_node.answers(f"GET /api/v1/{name}", json.dumps(example(f"/api/v1/{name}")))
    api_node.answers("GET /api/v1/goals", json.dumps({"goals": [], "unanswered": [], "faults": []}))
    return api_node


def test_status_shows_node_members_and_transfers(node: Any, peerd: Peerd) -> None:
    result = peerd("status", "--node", node.url)
    assert result.exit_code == 0, result.stderr
    for word in (
        "node-a (this node)",
        "westeurope-1",
        "128.0 MiB of 10.0 GiB",
        "serf: ",
        "node-b",
        "1.1 ms",
        "running",
    ):
        assert word in result.stdout
    transfers = result.stdout.partition("Transfers to clients")[2]
    assert "10.0 MiB of 64.0 MiB" in transfers
    assert "90.0 %" in transfers


def test_status_does_not_guess_for_whom_bytes_were_downloaded(node: Any, peerd: Peerd) -> None:
    node.answers("GET /api/v1/status", json.dumps(example("/api/v1/status") | {"saved_upstream_bytes": -(16 << 20)}))
    assert "16.0 MiB more downloaded than this node's clients have read" in peerd("status", "--node", node.url).stdout


def test_status_says_when_the_disk_limits_the_cache(node: Any, peerd: Peerd) -> None:
    assert "--cache-min-free" not in peerd("status", "--node", node.url).stdout
    status = example("/api/v1/status")
    node.answers("GET /api/v1/status", json.dumps(status | {"cache": status["cache"] | {"limit_bytes": 1 << 30}}))
    assert "room for a cache of 1.0 GiB; --cache-min-free is 20.0 GiB" in peerd("status", "--node", node.url).stdout


def test_status_says_that_there_are_no_transfers(node: Any, peerd: Peerd) -> None:
    node.answers("GET /api/v1/transfers", '{"transfers": []}')
    assert "No transfers" in peerd("status", "--node", node.url).stdout


def test_status_limits_finished_transfers(node: Any, peerd: Peerd) -> None:
    (running,) = example("/api/v1/transfers")["transfers"]
    finished = [
        running
        | {"state": "finished", "key": f"sha256:{number:064x}"[::-1], "started_at": f"2025-06-01T09:00:{number:02}Z"}
        for number in range(20)
    ]
    node.answers("GET /api/v1/transfers", json.dumps({"transfers": [*finished, running]}))
    transfers = peerd("status", "--node", node.url).stdout.partition("Transfers to clients")[2]
    assert (transfers.count("running"), transfers.count("finished")) == (1, 5)


def test_status_json_is_the_nodes_response(node: Any, peerd: Peerd) -> None:
    documents = json.loads(peerd("status", "--node", node.url, "--json").stdout)
    assert documents["status"]["saved_upstream_bytes"] == example("/api/v1/status")["saved_upstream_bytes"]
    assert documents["members"] == example("/api/v1/members")


def test_node_url_is_read_from_the_environment(node: Any, peerd: Peerd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PEERD_NODE", node.url)
    assert peerd("status", "--json").exit_code == 0


@pytest.mark.parametrize("place", ["--node", "--config", "PEERD_HTTP_ADDR"])
def test_node_is_found_by_its_address(
    place: str, node: Any, peerd: Peerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PEERD_NODE", raising=False)
    address, config = node.url.removeprefix("http://"), tmp_path / "peerd.yaml"
    config.write_text(f"http-addr: {address}\ntls-key: /not/readable\n")
    if place == "PEERD_HTTP_ADDR":
        monkeypatch.setenv(place, address)
    options = {"--node": (place, address), "--config": (place, str(config))}.get(place, ())
    assert peerd("status", *options).exit_code == 0
    assert ("GET /api/v1/status", "") in node.requests


def test_purge_of_a_model_says_what_to_do_instead(node: Any, peerd: Peerd) -> None:
    result = peerd("purge", "--node", node.url, "hf://org/model")
    assert (result.exit_code, node.requests) == (2, [])
    assert "purge its files by digest" in result.stderr


def test_unexpected_response_suggests_another_version(api_node: Any, peerd: Peerd) -> None:
    api_node.answers("GET /api/v1/status", '{"hello": "world"}')
    assert "another version of peerd" in peerd("status", "--node", api_node.url).error(1)


def purge_response(**changes: Any) -> str:
    nodes = [{"name": "node-a", "forgotten_bytes": 17, "forgotten_contents": 1, "kept": False, "error": None}]
    return json.dumps({"target": "x", "forgotten_bytes": 17, "forgotten_contents": 1, "nodes": nodes} | changes)


DIGEST = "sha256:" + "0123456789abcdef" * 4


@pytest.mark.parametrize(
    ("words", "request_line"),
    [
        pytest.param((DIGEST,), f"DELETE /api/v1/contents/{DIGEST}", id="digest"),
        pytest.param(
            (f"{DIGEST}@example.local",), f"DELETE /api/v1/contents/{DIGEST}%40example.local", id="digest of one host"
        ),
        pytest.param(
            ("alpine",), "DELETE /api/v1/contents/docker.io%2Flibrary%2Falpine:latest", id="image by its full name"
        ),
        pytest.param(
            ("--all-nodes", "https://h/f?a=b&c"),
            "DELETE /api/v1/contents/https:%2F%2Fh%2Ff%3Fa%3Db%26c?all_nodes=true",
            id="URL on all nodes",
        ),
    ],
)
def test_purge_sends_one_request(words: tuple[str, ...], request_line: str, api_node: Any, peerd: Peerd) -> None:
    api_node.answers(request_line, purge_response())
    result = peerd("purge", "--node", api_node.url, *words)
    assert result.exit_code == 0, result.stderr
    assert "node-a" in result.stdout
    assert api_node.requests == [(request_line, "")]


def test_purge_of_unknown_content_exits_with_1(api_node: Any, peerd: Peerd) -> None:
    assert "no such thing" in peerd("purge", "--node", api_node.url, DIGEST).error(1)


def test_purge_of_several_continues_after_one_that_is_not_cached(api_node: Any, peerd: Peerd) -> None:
    api_node.answers(f"DELETE /api/v1/contents/{DIGEST}", purge_response())
    result = peerd("purge", "--node", api_node.url, "https://h/f?sig=secret", DIGEST)
    assert (result.exit_code, len(api_node.requests)) == (1, 2)
    assert result.stdout.startswith(f"{DIGEST}\n")
    assert result.stderr == "peerd purge: no such thing\n"


def test_purge_removes_nothing_if_one_target_is_invalid(api_node: Any, peerd: Peerd) -> None:
    assert peerd("purge", "--node", api_node.url, DIGEST, "a//b").exit_code == 2
    assert api_node.requests == []


def test_purge_error_names_the_option_for_all_nodes(api_node: Any, peerd: Peerd) -> None:
    problem = {"title": "Not Found", "detail": "not here", "advice": "to remove it from all nodes, use all_nodes=true"}
    api_node.answers(f"DELETE /api/v1/contents/{DIGEST}", json.dumps(problem), status=404)
    assert "use --all-nodes\n" in peerd("purge", "--node", api_node.url, DIGEST).stderr


def test_purge_shows_which_nodes_had_the_content(api_node: Any, peerd: Peerd) -> None:
    nodes = [
        {"name": name, "forgotten_bytes": 17 * count, "forgotten_contents": count, "kept": False, "error": None}
        for name, count in (("node-a", 0), ("node-b", 1))
    ]
    api_node.answers(f"DELETE /api/v1/contents/{DIGEST}?all_nodes=true", purge_response(nodes=nodes))
    output = peerd("purge", "--node", api_node.url, "--all-nodes", DIGEST).stdout
    rows = {line.split()[1]: line for line in output.splitlines() if "node-" in line}
    assert "not cached" in rows["node-a"]
    assert "removed" in rows["node-b"]


def test_purge_breaks_no_name_in_a_pipe(api_node: Any, peerd: Peerd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    name = "ip-10-0-0-7.eu-central-1.compute.internal"
    nodes = [{"name": name, "forgotten_bytes": 17, "forgotten_contents": 1, "kept": False, "error": None}]
    api_node.answers(f"DELETE /api/v1/contents/{DIGEST}?all_nodes=true", purge_response(nodes=nodes))
    assert name in peerd("purge", "--node", api_node.url, "--all-nodes", DIGEST).stdout


def test_purge_of_content_that_another_node_keeps_exits_with_1(api_node: Any, peerd: Peerd) -> None:
    holder = {"name": "node-b", "forgotten_bytes": 0, "forgotten_contents": 0, "kept": True, "error": None}
    api_node.answers(f"DELETE /api/v1/contents/{DIGEST}?all_nodes=true", purge_response(nodes=[holder]))
    assert "is kept on node-b" in peerd("purge", "--node", api_node.url, "--all-nodes", DIGEST).error(1)


def test_purge_with_an_unreachable_node_exits_with_1(api_node: Any, peerd: Peerd) -> None:
    unreachable_node = {
        "name": "node-b",
        "forgotten_bytes": 0,
        "forgotten_contents": 0,
        "kept": False,
        "error": "did not answer",
    }
    api_node.answers(f"DELETE /api/v1/contents/{DIGEST}?all_nodes=true", purge_response(nodes=[unreachable_node]))
    assert "node-b" in peerd("purge", "--node", api_node.url, "--all-nodes", DIGEST).error(1)


def test_preheat_waits_for_all_nodes(api_node: Any, peerd: Peerd) -> None:
    finished_nodes = [one | {"state": "finished", "done_bytes": 2048, "total_bytes": 2048} for one in PREHEAT["nodes"]]
    api_node.answers("POST /api/v1/preheat", json.dumps(PREHEAT), status=202)
    api_node.answers(
        "GET /api/v1/preheat/p1",
        json.dumps(PREHEAT),
        json.dumps(PREHEAT | {"state": "finished", "nodes": finished_nodes}),
    )
    result = peerd("preheat", "--node", api_node.url, "--nodes", "2", "app:v1", "http://h/f")
    assert result.exit_code == 0, result.stderr
    assert "node-a: finished, 2.0 KiB" in result.stderr
    method, body = api_node.requests[0]
    assert method == "POST /api/v1/preheat"
    assert json.loads(body) == {
        "references": ["docker.io/library/app:v1", "http://h/f"],
        "nodes": 2,
        "include": [],
        "exclude": [],
    }
    assert len(api_node.requests) == 3


def test_failed_preheat_exits_with_1_and_the_reason(api_node: Any, peerd: Peerd) -> None:
    failed = [PREHEAT["nodes"][0] | {"state": "failed", "error": "disk is full"}]
    api_node.answers("POST /api/v1/preheat", json.dumps(PREHEAT | {"state": "failed", "nodes": failed}), status=202)
    assert peerd("preheat", "--node", api_node.url, "app:v1").error(1) == "peerd preheat: node-a failed: disk is full\n"


@pytest.mark.parametrize("nodes", ["0", "-1", "some", "1.5"])
def test_preheat_with_an_invalid_node_count_exits_with_2(nodes: str, peerd: Peerd) -> None:
    assert repr(nodes) in peerd("preheat", f"--nodes={nodes}", "app:v1").error(2)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"], ids=["one address", "all addresses"])
def test_doctor_finds_the_node_by_its_options(
    host: str, node: Any, peerd: Peerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PEERD_NODE", raising=False)
    config = tmp_path / "peerd.yaml"
    config.write_text(f"http-addr: {host}:{node.url.rpartition(':')[2]}\ncache-dir: {tmp_path}\n")
    peerd("doctor", "--config", str(config))
    assert ("GET /api/v1/status", "") in node.requests


@pytest.mark.parametrize("options", [(), ("--json",)])
@pytest.mark.parametrize(("reason", "code"), [("no_answer", 1), ("truncated", 0)])
def test_ls_names_every_node_that_it_leaves_out(
    node: Any, peerd: Peerd, options: tuple[str, ...], reason: str, code: int
) -> None:
    me, *_ = example("/api/v1/members")["members"]
    node.answers(
        "GET /api/v1/members", json.dumps({"members": [me, me | {"name": "node-x", "state": "left"}], "not_joined": []})
    )
    missing = [{"reason": reason, "count": 3, "names": ["node-y"]}]
    listed = example("/api/v1/items") | {"missing": missing}
    node.answers("GET /api/v1/items?all_nodes=true&limit=1000", json.dumps(listed))
    result = peerd("ls", "--cluster", "--node", node.url, *options)
    assert result.exit_code == code
    assert "restarting: node-x." in result.stderr
    assert "node-y and 2 more." in result.stderr


def test_ls_with_a_node_needs_no_readable_options(node: Any, peerd: Peerd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PEERD_CONFIG", "/not/readable")
    node.answers("GET /api/v1/items?all_nodes=false&limit=1000", json.dumps(example("/api/v1/items") | {"missing": []}))
    result = peerd("ls", "--node", node.url)
    assert (result.exit_code, "docker.io/library/app:v1" in result.stdout) == (0, True), result.stderr


@pytest.mark.parametrize(("command", "rows", "field"), [("ls", "items", "name"), ("pulls", "pulls", "image")])
def test_json_has_no_control_characters(node: Any, peerd: Peerd, command: str, rows: str, field: str) -> None:
    name = "r.test/café\x1b[2J\x9b2J\u202e\U000e0001:1"
    listed = example(f"/api/v1/{rows}")
    listed = listed | {rows: [listed[rows][0] | {field: name}], "missing": []}
    node.answers(f"GET /api/v1/{rows}?all_nodes=false&limit=5", json.dumps(listed))
    output = peerd(command, "--node", node.url, "--limit", "5", "--json").stdout
    assert json.loads(output)[rows][0][field] == name
    assert output.replace("\n", "").isprintable()
    assert "café" in output


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize(("command", "rows"), [("ls", "items"), ("pulls", "pulls")])
def test_image_without_a_match_may_be_private(
    node: Any, peerd: Peerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, rows: str, *, has_key: bool
) -> None:
    monkeypatch.setenv("PEERD_TLS_KEY", str(tmp_path / "key"))
    if has_key:
        (tmp_path / "key").write_text("key")
    listed = example(f"/api/v1/{rows}") | {rows: [], "missing": []}
    listed |= {"holders": [], "total": 0} if command == "ls" else {"private_names": has_key}
    node.answers(f"GET /api/v1/{rows}?all_nodes=false&limit=5&image=app", json.dumps(listed))
    node.answers(f"GET /api/v1/{rows}?all_nodes=false&limit=10000", json.dumps(listed))
    result = peerd(command, "--node", node.url, "--limit", "5", "app")
    assert (result.exit_code, "Private names are hidden" in result.stderr) == (0, not has_key)
