"""The page in a real browser, with real nodes behind it."""

import json
import os
import re
import signal
import struct
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from app.api import models
from app.content.url_names import public_name
from tests.admin.images import MIB, NAME, GatedRegistry, layer, pull
from tests.conftest import Cluster
from tests.containerd.daemon import Containerd
from tests.containerd.kubelet import pull_image
from tests.containerd.unmirrored import unmirrored_image
from tests.keep.lists import write_list
from tests.support import made
from tests.support.blob_store import BlobStore
from tests.support.forked import EXECUTABLE
from tests.support.hub import Hub
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes
from tests.support.oci import build_image
from tests.support.origin import Origin, file
from tests.support.program import start_child
from tests.support.registry import running_registry
from tests.support.waiting import wait_until
from tests.web.browser import PHONE, WIDE, Browser, Screen
from tests.web.conftest import open_unfolded, unfold

pytestmark = pytest.mark.system

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
BUSY_IMAGES = {"tools/agent:1.8": 2 * MIB, "shop/search:v7": 4 * MIB, "shop/checkout:v2.14": 16 * MIB}
LONG_NAME = "ip-10-100-200-123.ap-southeast-2.compute.internal"
WIDTHS = [*range(320, 1401, 20), PHONE.width, 761, 1001]  # The style changes after 760 and 1,000.
BUSY_MIB = sum(BUSY_IMAGES.values()) // MIB

SCREENS = [
    Screen(name, width, height, dark)
    for name, width, height in (("wide", WIDE.width, WIDE.height), ("tablet", 820, 1100), ("phone", 390, 844))
    for dark in (False, True)
]


@pytest.fixture(scope="module")
def lone(new_folder: Callable[[], Path]) -> Iterator[Node]:
    """A node without peers, with a long name, and with a cache that is too large for its disk."""
    with running_alone(new_folder(), "--node-name", LONG_NAME, "--zone", "z" * 63, "--cache-size", "900TiB") as node:
        yield node


def test_transfer_from_start_to_end(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    page.use_screen(WIDE, animates=True)
    built = images.publish("watched", layer("watched", 3 * MIB))
    blob = built.blobs[1].digest
    row = f'#transfers li:has(code[title^="{blob}"])'
    assert page.text(row) == ""
    assert page.run("document.getElementById('goals-panel').hidden"), "nothing is kept"
    assert page.run("document.getElementById('findings-panel').hidden")
    with images.shut(), ThreadPoolExecutor(1) as thread:
        download = thread.submit(nodes[0].ask, f"/v2/watched/blobs/{blob}?ns={NAME}")
        # The node forwards partial chunks at once.
        page.wait_for(row, "256 KiB of 3.00 MiB")
        assert page.text(f"{row} .state") == "running"
        assert "256 KiB from upstream" in page.text(row)
        assert page.text("#transfers-count") == "1 running"
        images.open()
        page.wait_until(lambda: page.text(f"{row} .state") == "finished", "showing that it has finished")
    assert download.result().correct
    assert "3.00 MiB" in page.text(f"{row} .facts")
    page.wait_until(lambda: page.text("#transfers-count") == "none running", "showing no running transfer")


def test_age_of_a_transfer_advances(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("aged", layer("aged", MIB))
    pull(nodes[0], "aged", built)
    row = f'#transfers li:has(code[title^="{built.blobs[1].digest}"])'
    page.wait_for(row, "finished")
    wait_until_older(page, f"{row} time")


def wait_until_older(page: Browser, selector: str) -> None:
    """Wait until the age in an element has advanced."""
    page.wait_for(selector, "s ago")
    before = page.text(selector)
    page.wait_until(lambda: page.text(selector).endswith("ago") and page.text(selector) != before, "advancing the age")


def mib(text: str) -> float:
    """The size at the beginning of a text, in MiB; 0 if there is none."""
    found = re.match(r"([\d.]+) (B|KiB|MiB)", text)
    return float(found[1]) * {"B": 1, "KiB": 1024, "MiB": MIB}[found[2]] / MIB if found else 0.0


def test_saved_traffic(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("saved", layer("saved", 4 * MIB))
    for node in nodes:
        pull(node, "saved", built)
    # Three clients and one upstream copy save two thirds. Earlier tests may reduce that, but never below one third.
    page.wait_until(
        lambda: re.fullmatch(r"[\d.]+ MiB \((3[4-9]|[4-6]\d)\s%\)", page.text("#saved")), "showing saved traffic"
    )
    for node in nodes:
        row = f"#members tr[data-key='member {node.name}']"
        page.wait_for(row, "of 256 MiB")
    zones = ["west-1 · 2 of 2 alive", "west-2 · 1 of 1 alive"]
    page.wait_until(lambda: texts(page, "#members tr.zone") == zones, "grouping the nodes by zone")

    def table_adds_up_to_the_tile() -> bool:
        tile, *cells = texts(page, "#saved-remark, #members td.number")
        columns = [sum(map(mib, cells[place::2])) for place in (0, 1)]
        return "–" not in cells and columns == pytest.approx([mib(part) for part in tile.split(", ")], abs=0.2)

    with nodes[1].program.stopped():  # Its counters start again, but its totals do not.
        page.wait_for("#tile-health", "node-2 stopped")
    page.wait_for("#saved-scope", "on 3 nodes")
    page.wait_until(table_adds_up_to_the_tile, "counting the same period in the tile and the table")
    assert page.text("#saved-scope").partition(", ")[2] in page.text("#members-period")
    # The legend has a rate for each source, and the chart is not empty.
    assert page.run("document.querySelectorAll('#legend li').length") == 4
    painted = """(() => {
        const canvas = document.querySelector('#chart canvas');
        if (canvas === null) return 0;
        const colours = new Set(new Uint32Array(
            canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height).data.buffer));
        return colours.size;
    })()"""
    page.wait_until(lambda: int(page.run(painted)) > 3, "drawing the chart")


def test_unmirrored_registry(browser: Browser, tmp_path: Path) -> None:
    with unmirrored_image(tmp_path) as options, running_alone(tmp_path, *options) as node:
        open_unfolded(browser, node)
        browser.wait_for("#findings-panel:not([hidden])", "other.test (1.00 GiB)")
        assert browser.text("#remedy pre") == "--hosts 'mirrored.test other.test'"
        browser.wait_for("#tile-health:is([data-state=warning], [data-state=failed])", "finding")
        browser.open("about:blank")


def test_cache_is_as_large_as_its_disk_allows(browser: Browser, lone: Node) -> None:
    open_unfolded(browser, lone)
    browser.wait_for("#members", "no room for the configured 900 TiB")
    assert "of 900 TiB" not in browser.text("#members")


def test_node_that_has_not_joined_has_a_row(page: Browser) -> None:
    row = page.run(
        """Promise.all([import('./page/members.js'), import('./page/nodes.js')]).then(([{ members }, { nodesOf }]) => {
            members(nodesOf({ members: [], not_joined: ['10.0.0.4'] }, { unknown: [] }).nodes);
            return document.getElementById('members').innerText;
        })"""
    )
    assert row.split()[:3] == ["10.0.0.4", "not", "joined"]


def test_kept_content(browser: Browser, origin: Origin, tmp_path: Path) -> None:
    url = origin.at("/kept.bin", file(bytes(MIB), ETag='"1"'))
    with running_alone(tmp_path, *write_list(tmp_path / "peerd.yaml", [url, {"url": url + "2", "copies": 2}])) as node:
        open_unfolded(browser, node)
        browser.wait_for("#goals tr:last-child", "failed on node-1")
        assert " ".join(browser.text("#goals tr:first-child").split()).endswith("1.00 MiB 1 of 1 ready for all clients")
        assert browser.text("#goals-count") == "1 of 2 complete"
        browser.open("about:blank")


def test_chart_begins_before_the_page_was_opened(browser: Browser, cluster: Cluster, origin: Origin) -> None:
    [node] = cluster(1)
    url = origin.at("/early.bin", file(bytes(MIB), ETag='"1"'))
    assert node.ask(f"/blobs/{url}").status == 200
    node.program.wait_until(lambda: f'"upstream":{MIB}'.encode() in node.ask("/api/v1/history").body, "taking a sample")
    open_unfolded(browser, node)
    # The row in the middle of the chart crosses an area in the colour of upstream.
    is_painted = """(() => {
        const canvas = document.querySelector('#chart canvas');
        if (canvas === null) return false;
        const colour = getComputedStyle(document.querySelector('#legend [data-source=upstream]')).backgroundColor;
        const row = canvas.getContext('2d').getImageData(0, canvas.height / 2, canvas.width, 1).data;
        return row.some((_, at) => at % 4 === 0 && `rgb(${row.slice(at, at + 3).join(', ')})` === colour);
    })()"""
    browser.wait_until(lambda: browser.run(is_painted), "drawing the earlier download")


def test_stopped_member_is_named(page: Browser, nodes: list[Node]) -> None:
    with nodes[2].program.stopped():
        page.wait_until(lambda: page.text("#health-remark") == "2 nodes alive · node-3 stopped", "naming it")
        assert page.text("#members [data-key='member node-3'] .state") == "stopped"
    page.wait_for("#tile-health", "3 nodes alive")


def test_member_that_failed_before_this_node_started(page: Browser) -> None:
    unknown = [models.UnknownNodes(why="it has failed", nodes=["earlier"])]
    respond_with(page, "findings", models.Report(nodes=3, findings=[], unknown=unknown, remedy=None))
    page.wait_for("#health", "earlier failed")
    assert page.text("#members [data-key='member earlier'] .state") == "failed"


def respond_with(page: Browser, route: str, document: BaseModel) -> None:
    """From now on, the page gets this document instead of the node's."""
    page.run(
        f"""(() => {{
            const original = fetch;
            fetch = async (path) => path.startsWith('api/v1/{route}') ? Response.json({document.model_dump_json()}) : original(path);
            document.dispatchEvent(new Event('visibilitychange')); // This ends the pause between two polls.
        }})()"""
    )


def test_killed_member_has_one_description_and_returns(page: Browser, nodes: list[Node]) -> None:
    row = "#members tr[data-key='member node-3']"
    assert page.text(f"{row} .state") == "alive"
    page.run(
        """window.announcements = [];
        new MutationObserver((changes) => announcements.push(...changes.map(one => one.addedNodes[0].data)))
            .observe(document.getElementById('announcer'), { childList: true })"""
    )
    nodes[2].program.end(signal.SIGKILL)
    page.wait_until(lambda: page.text(f"{row} .state") == "failed", "showing that it failed")
    page.wait_until(lambda: page.text("#health") == "node-3 failed", "naming it")
    page.wait_for("#saved-scope", "on only 2 of 3 nodes")
    for notes in ("#contents-notes", "#pulls-notes"):
        page.wait_for(notes, "Not included: node-3.")
    assert page.text("#health-remark") == "2 nodes alive"
    assert not re.search(r"unknown|left|no response", " ".join(texts(page, ".tiles, summary, #findings, #members")))
    announcements = page.run("announcements")
    assert any("node-3 failed" in one for one in announcements), announcements
    nodes[2].program.start_again()
    page.wait_until(lambda: page.text(f"{row} .state") == "alive", "showing that it is alive")
    page.wait_for("#tile-health", "3 nodes alive")
    page.wait_for("#saved-scope", "on 3 nodes")


def test_dead_node_is_announced_and_all_figures_get_an_age(page: Browser, nodes: list[Node]) -> None:
    page.wait_for("#pulls-count", "node")
    nodes[0].program.end(signal.SIGKILL)
    try:
        wait_until_unreachable(page)
        wait_until_older(page, "#unreachable time")
        wait_until_older(page, "#tile-health .age")
    finally:
        nodes[0].program.start_again()
    wait_until_current(page)


def test_transfer_on_a_dead_node_is_plainly_old(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    page.use_screen(PHONE)
    blob = images.publish("cut", layer("cut")).blobs[1].digest
    row = f'#transfers li:has(code[title^="{blob}"])'
    with images.shut(), nodes[0].connect() as wire:
        wire.begin(f"/v2/cut/blobs/{blob}?ns={NAME}")
        page.wait_for(f"{row} .state", "running")
        page.run(f"document.querySelector({row!r}).scrollIntoView()")
        nodes[0].program.end(signal.SIGKILL)
    try:
        page.wait_for(f"{row} .state", "was running")
        assert "/s" not in page.text(f"{row} .facts") + page.text("#legend")
        assert "running" not in page.text("#transfers-count")
        assert page.run("scrollY") > PHONE.height
        on_top = page.run("document.elementFromPoint(100, 20).closest('#unreachable')?.innerText")
        assert "All figures are old" in on_top
        page.run("scrollTo(0, 0)")
        assert page.layout_faults([320, PHONE.width, 800]) == {}
    finally:
        nodes[0].program.start_again()
    wait_until_current(page)


def test_hanging_node_is_announced(page: Browser, nodes: list[Node]) -> None:
    page.wait_for("#pulls-count", "node")
    nodes[0].program.send(signal.SIGSTOP)
    try:
        wait_until_unreachable(page)
    finally:
        nodes[0].program.send(signal.SIGCONT)
    wait_until_current(page)


def wait_until_unreachable(page: Browser) -> None:
    def is_announced() -> bool:
        parts = texts(page, ":is(.tile, .panel):not([hidden])")
        return (
            "cannot reach peerd on node-1" in page.text("#unreachable")
            and (page.text("#health"), page.run("document.title")) == ("Unknown", "peerd: node-1 (unreachable)")
            and page.text("#members [data-key='member node-1'] .state") == "unreachable"
            and "alive" not in {page.text("#members-count").split()[-1], *texts(page, "#members .state")}
            and all(re.search(r"as of (\d.* ago|just now)", part) for part in parts)
        )

    page.wait_until(is_announced, "saying that the node is unreachable")
    assert bottom_of(page, "#unreachable") < bottom_of(page, ".top")


def wait_until_current(page: Browser) -> None:
    page.wait_until(lambda: not texts(page, ".stale, #unreachable:not([hidden])"), "showing current figures")
    page.wait_for("#tile-health", "3 nodes alive")


def test_list_that_stops_arriving_is_not_called_live(page: Browser) -> None:
    page.wait_for("#pulls-count", "node")
    stale = "[...document.querySelectorAll('.stale:not([hidden])')].map(one => one.id)"
    with page.blocking("*/api/v1/pulls*"):
        page.wait_until(lambda: page.run(stale) == ["tile-slowest", "pulls-panel"], "marking only the pulls")
        page.wait_for("#live", "partly out of date")
        page.wait_for("#pulls-panel .age", "as of")
    wait_until_current(page)


def test_more_tabs_than_connections(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    """A browser opens six connections to a node. All tabs get events and lists, also after the newest is closed."""

    def all_show_new_image(name: str) -> None:
        pull(nodes[0], name, images.publish(name, layer(name, MIB)))
        for tab in tabs:
            tab.wait_for("#transfers", f"{NAME}/{name}:1")
            tab.wait_for("#contents", f"{NAME}/{name}:1")

    with ExitStack() as stack:
        tabs = [page, *(stack.enter_context(page.another_window()) for _ in range(5))]
        for tab in tabs[1:]:
            tab.use_screen(WIDE)
            open_unfolded(tab, nodes[0])
        with page.another_window() as newest:
            open_unfolded(newest, nodes[0])
            assert not any(tab.run("document.hidden") for tab in tabs)
            all_show_new_image("seven-tabs")
        all_show_new_image("six-tabs")


def test_no_panel_is_called_empty_before_the_node_has_answered(page: Browser) -> None:
    """The page's own HTML is what a reader sees while it is connecting."""
    notes = page.run(
        "fetch('.').then(answer => answer.text())"
        ".then(html => [...new DOMParser().parseFromString(html, 'text/html').querySelectorAll('.empty')])"
        ".then(notes => notes.map(note => note.hidden))"
    )
    assert set(notes) == {True}


def test_only_findings_and_pulls_begin_unfolded(nodes: list[Node]) -> None:
    assert re.findall(r'id="(\w+)-panel" open', nodes[0].ask("/").body.decode()) == ["findings", "pulls"]


def test_nginx_passes_events_on_immediately(nodes: list[Node]) -> None:
    with nodes[0].connect() as wire:
        assert wire.begin("/api/v1/events").headers["x-accel-buffering"] == "no"


def test_recent_errors(browser: Browser, cluster: Cluster, blob_store: BlobStore) -> None:
    # A single node: among several, any of them could be the one that asks upstream and logs the error.
    [node] = cluster(1, "--tag-ttl", "1s")
    open_unfolded(browser, node)
    browser.wait_for("#errors-panel", "No errors since the start")
    (blob_store.files / "remembered.bin").write_bytes(bytes(3 * MIB))
    url = f"/blobs/{blob_store.url}/remembered.bin"
    assert node.ask(url).correct
    with blob_store.program.stopped():

        def is_shown() -> bool:
            assert node.ask(url).correct
            return "serving the last known version" in browser.text("#errors")

        browser.wait_until(is_shown, "showing that upstream is unreachable")
    assert str(blob_store.port) in browser.text("#errors")
    assert "No errors since the start" not in browser.text("#errors-panel")


def test_filter_for_cached_content(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("listed", layer("listed"))
    pull(nodes[0], "listed", built)
    page.wait_for(f"#contents tr[data-key^='{NAME}/listed:1 ']", "3.00 MiB")
    page.fill("#contents-filter", "LISTED")
    page.wait_for("#contents-count", "1 match")
    assert texts(page, "#contents code") == [f"{NAME}/listed:1"]
    page.fill("#contents-filter", "no such name")
    page.wait_for("#contents-empty", "No node lists this")


def test_filter_for_a_digest_of_a_transfer(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("layered", layer("layered", MIB))
    pull(nodes[0], "layered", built)
    row = f'#transfers li:has(code[title^="{built.blobs[1].digest}"])'
    page.wait_for(row, "sha256:")
    page.fill("#contents-filter", page.text(f"{row} .kind").split()[-1])
    page.wait_for("#contents-count", "1 match")
    assert texts(page, "#contents code") == [f"{NAME}/layered:1"]


def test_nodes_that_have_a_file(page: Browser, nodes: list[Node], origin: Origin) -> None:
    url = origin.at("/secret-folder/wanted.bin", file(bytes(MIB), ETag='"1"'))
    for node in (nodes[2], nodes[0]):
        assert node.ask(f"/blobs/{url}").status == 200
    name = f"#transfers li:has(code[title='{nodes[0].transfers()[0]['key']}']) code"
    page.wait_for(name, "127.0.0.1")
    page.fill("#contents-filter", page.text(name))
    page.wait_for("#contents-count", "1 match")
    activate(page, "#contents button")
    # node-2 has it too if it has downloaded it for the others.
    page.wait_until(
        lambda: re.fullmatch(r"In peerd's cache: node-1, (node-2, )?node-3", page.text(".holders").strip()),
        "naming them",
    )
    page.fill("#contents-filter", "secret-folder")
    page.wait_for("#contents-count", "0 matches")


def test_focus_stays_on_a_row_that_moves(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = {name: images.publish(name, layer(name, 1024)) for name in ("moved/a", "moved/b")}
    for name, image in built.items():
        pull(nodes[0], name, image)
    page.fill("#contents-filter", "moved/")
    page.wait_until(lambda: texts(page, "#contents code") == [f"{NAME}/moved/b:1", f"{NAME}/moved/a:1"], "listing them")
    page.focus("#contents tr:last-child button")
    pull(nodes[0], "moved/a", built["moved/a"])
    page.wait_for("#contents tr", "moved/a")
    assert texts(page, "#contents tr:focus-within code") == [f"{NAME}/moved/a:1"]


def test_focus_stays_on_a_rollout_that_grows_and_moves_down(page: Browser) -> None:
    pulls = [record("a", 10, 1, peer=MIB), record("a", 20, 9, "r.test/slow:1", peer=MIB)]
    show_pulls(page, *pulls)
    page.wait_for("#pulls li:last-child", "r.test/app:1")
    page.focus("#pulls li:last-child button")
    newer = (record("a", 30, 1, f"r.test/newer:{number}", peer=MIB) for number in range(6))
    show_pulls(page, record("earlier", 0, 1, peer=MIB), *pulls, *newer)
    page.wait_for("#pulls", "newer")
    assert texts(page, "#pulls :focus code") == ["r.test/app:1"]


def test_filter_finds_an_item_beyond_the_first_thousand(browser: Browser, lone: Node, origin: Origin) -> None:
    with lone.connect() as wire:
        for number in range(1001):
            assert wire.ask(f"""/blobs/{origin.at(f"/{number}.bin", file(b"x", ETag='"1"'))}""").status == 200
    oldest = json.loads(lone.ask("/api/v1/items?limit=10000").body)["items"][1000]["id"]
    open_unfolded(browser, lone)
    browser.fill("#contents-filter", oldest)
    browser.wait_for(f"#contents tr:has([title='{oldest}'])", "1 of 1")
    browser.open("about:blank")


def test_nodes_that_have_an_image(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("where", layer("where", MIB))
    pull(nodes[1], "where", built)
    pull(nodes[2], "where", built)
    assert nodes[0].ask(f"/v2/where/manifests/1?ns={NAME}").correct
    page.fill("#contents-filter", "/where")
    page.wait_for("#contents-count", "1 match")
    page.wait_for("#contents button", "2 of 3, and 1 in part")
    activate(page, "#contents button")
    expected = ["In peerd's cache: node-2, node-3", "Only the manifest: node-1"]
    page.wait_until(lambda: texts(page, ".holders p") == expected, "naming them")


def test_search_counts_a_node_that_does_not_know_the_name(
    page: Browser, nodes: list[Node], images: GatedRegistry
) -> None:
    built = images.publish("elsewhere", layer("elsewhere", MIB))
    pull(nodes[1], "elsewhere", built)
    page.fill("#contents-filter", "elsewhere")
    page.wait_for("#contents", f"{NAME}/elsewhere:1")
    # This node gets the index, but not its name, as if it had fetched it for a peer.
    target = f"/v2/elsewhere/manifests/{built.index.digest}?ns={NAME}"
    assert nodes[0].ask(target, headers={"Authorization": "Bearer any"}).correct
    assert b"elsewhere" not in nodes[0].ask("/api/v1/items").body
    page.wait_for("#contents-count", "1 match")
    activate(page, "#contents button")
    page.wait_for(".holders", "node-1")


def test_names_of_an_image_a_file_and_a_model(
    page: Browser, nodes: list[Node], images: GatedRegistry, origin: Origin, hub: Hub
) -> None:
    built = images.publish("team/named", layer("named"))
    pull(nodes[0], "team/named", built)
    url = origin.at("/<img>.bin", file(b"x" * 2048, ETag='"1"'))
    assert nodes[0].ask(f"/blobs/{url}").status == 200
    commit = hub.repository("org/tiny").push({"config.json": b"{}", "model.safetensors": bytes(MIB)})
    assert nodes[0].ask("/hf/org/tiny/resolve/main/model.safetensors").status == 200
    rows = "[...document.querySelectorAll('#contents tr')].map(row => [...row.querySelectorAll('code, .kind, .number')].map(one => one.textContent))"
    expected = [
        [f"hf://org/tiny@{commit[:12]}…", "model", "1.00 MiB"],
        [public_name(url).removeprefix("http://"), "file", "2.00 KiB"],
        [f"{NAME}/team/named:1", "image", "3.00 MiB"],
    ]
    page.wait_until(lambda: page.run(rows)[:3] == expected, "listing them, the latest first")
    transfers = "[...document.querySelectorAll('#transfers code')].map(one => one.textContent)"
    page.wait_until(lambda: page.run(transfers)[:3] == [row[0] for row in expected], "naming their transfers")
    page.wait_until(lambda: page.run(transfers).count(expected[2][0]) == 1, "listing the layer without the metadata")
    assert page.run("document.querySelectorAll('main img').length") == 0


def test_keyboard_control(page: Browser) -> None:
    focused = "document.activeElement.id || document.activeElement.className || document.activeElement.textContent"
    order = []
    for _ in range(16):
        page.press("Tab")
        order.append(page.run(focused))
    assert order[:4] == ["skip", "API", "Metrics", "theme"]
    assert "contents-filter" in order
    theme = "document.documentElement.dataset.theme ?? 'system'"
    page.run("document.getElementById('theme').focus()")
    themes = []
    for _ in range(3):
        page.press("Enter")
        themes.append((page.run(theme), page.run("getComputedStyle(document.documentElement).colorScheme")))
    assert themes == [("light", "light"), ("dark", "dark"), ("system", "light dark")]


def test_theme_is_remembered(page: Browser, nodes: list[Node]) -> None:
    page.run("document.getElementById('theme').click()")
    page.open(f"http://{nodes[0].netloc}/")
    page.wait_until(lambda: page.text("#live") == "live", "live")
    assert page.run("document.documentElement.dataset.theme") == "light"
    page.run("localStorage.clear()")


def test_open_panels_stay_open(page: Browser) -> None:
    panels = "[...document.querySelectorAll('#pulls-panel ~ [open]')].map(one => one.id)"
    page.run("document.querySelectorAll('#pulls-panel ~ :not(#members-panel)').forEach(one => { one.open = false; })")
    facts = page.text("#node-facts")
    page.wait_until(lambda: page.text("#node-facts") != facts, "showing an update")
    assert page.run(panels) == ["members-panel"]
    with page.another_window() as again:
        again.open(page.run("location.href"))
        again.wait_for("#members", "node-3")
        assert again.run(panels) == ["members-panel"]


def test_page_works_without_storage(browser: Browser, nodes: list[Node]) -> None:
    with browser.another_window() as page:
        page.run_before_each_page(
            "Object.defineProperty(window, 'localStorage', { get() { throw new DOMException('', 'SecurityError'); } })"
        )
        open_unfolded(page, nodes[0])
        page.run("document.getElementById('theme').click()")
        assert page.run("document.documentElement.dataset.theme") == "light"
        page.wait_for("#members", "node-3")
        assert page.errors() == []


def test_text_from_requests_is_escaped(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("marked", layer("marked"))
    evil = "<img/src=x/onerror=document.title='taken'>"
    target = f"/v2/marked/blobs/{built.blobs[1].digest}?ns={NAME}"
    assert nodes[0].ask(target, headers={"X-MS-Peerd-CorrelationId": evil}).correct
    titles = "[...document.querySelectorAll('#transfers li')].map(row => row.title)"
    page.wait_until(lambda: f"request {evil}" in page.run(titles), "showing the correlation ID")
    assert page.run("document.querySelectorAll('main img').length") == 0
    assert page.run("document.title").startswith("peerd: node-1")


def record(node: str, began: int, seconds: float, image: str | None = "r.test/app:1", **more: Any) -> dict[str, Any]:
    """A pull that began this many seconds after noon. Each image has its own digest."""
    counts = {source: more.pop(source, 0) for source in models.PullBytes.model_fields}
    fields = {"state": "complete", "error": None, "before_peerd": False, "last_byte_seconds": None, "waited_for": None}
    started_at = NOON + timedelta(seconds=began)
    digest = made.digest_of(str(image).encode())
    named = {"node": node, "image": image, "registry": "r.test", "digest": digest}
    return {**named, **fields, "started_at": started_at, "seconds": seconds, "bytes": counts, **more}


def show_pulls(page: Browser, *pulls: dict[str, Any], silent: Sequence[str] = ()) -> None:
    """From now on, the page gets these pulls instead of the node's, up to the limit that it asks for."""
    missing = [{"reason": "no_answer", "count": len(silent), "names": silent}] if silent else []
    newest_first = sorted(pulls, key=lambda one: one["started_at"], reverse=True)
    fields = {"pulls": newest_first, "nodes": 3, "missing": missing, "private_names": False, "now": NOON}
    page.run(
        f"""(() => {{
            const list = {models.PullList.model_validate(fields).model_dump_json()};
            const original = fetch;
            fetch = async (path) => path.startsWith('api/v1/pulls')
                ? Response.json({{ ...list, pulls: list.pulls.slice(0, new URL(path, location).searchParams.get('limit')) }})
                : original(path);
            document.dispatchEvent(new Event('visibilitychange')); // This ends the pause between two polls.
        }})()"""
    )


def texts(page: Browser, selector: str) -> list[str]:
    found = page.run(f"[...document.querySelectorAll({selector!r})].map(one => one.innerText)")
    return [" ".join(text.split()) for text in found]


def test_pulls_of_other_clients_are_explained(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    pull(nodes[0], "shown", images.publish("shown", layer("shown", MIB)))
    page.wait_for("#slowest-remark", "no pulls yet")
    assert page.text("#contents-panel h2") in page.text("#pulls-empty")
    page.wait_for("#contents-panel", f"{NAME}/shown:1")


def test_bytes_of_a_pull_by_touch_and_keyboard(page: Browser) -> None:
    show_pulls(page, record("a", 0, 10, upstream=MIB, present=2 * MIB), record("b", 1, 5, peer=3 * MIB))
    page.wait_for("#rollout", "for 2 nodes")
    assert "present" not in page.text("#rollout")

    def is_shown_by_touch() -> bool:
        if not (is_shown := "2.00 MiB already present, 1.00 MiB from the registry" in page.text("#rollout")):
            page.tap("#rollout [data-key=a] summary")
        return is_shown

    wait_until(is_shown_by_touch, pause=0.5)
    page.focus("#rollout [data-key=a] summary")
    page.press("Tab")
    page.press("Enter")
    assert "3.00 MiB from peers" in page.text("#rollout [data-key=b] [open] .attempts")

    # Neither an update nor a slower pull takes it away.
    show_pulls(page, record("b", 1, 5, peer=3 * MIB), record("a", 20, 60, "r.test/slower:1", peer=MIB))
    page.wait_for("#slowest", "1 min")
    assert "3.00 MiB from peers" in page.text("#rollout [data-key=b] [open] .attempts")


def test_each_failed_pull_can_be_reached(page: Browser) -> None:
    """Also if newer images follow it, if its node has pulled the image since, or if many nodes have failed."""
    show_pulls(
        page,
        record("a", 0, 1, "r.test/retried:1", state="failed", error="the first attempt"),
        record("a", 10, 1, "r.test/retried:1", peer=MIB),
        *(
            record(f"n{number}", 20 + number, 1, "r.test/typo:1", state="failed", error=f"error {number}")
            for number in range(25)
        ),
        *(record("a", 100, 9, f"r.test/newer:{number}", peer=MIB) for number in range(7)),
    )
    page.wait_for("#failed-pulls", "Pulls failed on 25 nodes")
    assert texts(page, "#pulls code")[-2:] == ["r.test/typo:1", "r.test/retried:1"]
    activate(page, "#failed-pulls")
    assert page.text("#rollout-name") == "r.test/typo:1"
    assert "failed: error 24" in page.text("#rollout details[open]:has(:focus) .attempts")
    assert len({text.partition("failed: ")[2] for text in texts(page, "#rollout-nodes summary")}) == 25
    activate(page, "#pulls li:last-child button")
    activate(page, "#rollout-nodes summary")
    assert "failed: the first attempt" in page.text("#rollout .attempts")
    activate(page, "#pulls-more")
    assert len(texts(page, "#pulls li")) == 9


def activate(page: Browser, selector: str) -> None:
    """Operate a control with the keyboard."""
    page.focus(selector)
    page.press("Enter")


def crowded_items() -> models.ItemList:
    """Images with short and long names, each in three or more states, a file and a blob."""
    states = {state: [f"{LONG_NAME}-{state}"] * 11 for state in models.NodesByState.model_fields}
    names = {"r.test/app:1": "image", f"r.test/{'i' * 200}:1": "image", "https://files.test/…": "file", None: "blob"}
    common = {
        "source": "registry.some-company.example",
        "size_bytes": 1023 * MIB,
        "held_bytes": 0,
        "last_read_at": NOON,
    }
    counts = {"nodes": 66, "complete_nodes": 33, "states": dict.fromkeys(states, 11)}
    items = [
        {"kind": kind, "name": name, "id": made.digest_of(str(name).encode()), **common, **counts}
        for name, kind in names.items()
    ]
    holders = [{"id": one["id"], "complete": [], "partial": [], "states": states} for one in items]
    missing = [{"reason": "no_answer", "count": 9, "names": [LONG_NAME]}]
    return models.ItemList.model_validate(
        {"items": items, "total": 3000, "nodes": 300, "missing": missing, "holders": holders}
    )


def test_no_text_overlaps_or_is_cut_at_any_width(browser: Browser, origin: Origin, tmp_path: Path) -> None:
    """All panels are open, and each has long names."""
    url = origin.at(f"/{'f' * 200}", file(bytes(MIB), ETag='"1"'))
    options = ("--node-name", LONG_NAME, "--zone", "z" * 63, "--cache-size", "900TiB")
    with running_alone(tmp_path, *options, *write_list(tmp_path / "peerd.yaml", [url, url + "2"])) as node:
        assert node.ask(f"/blobs/{url}").status == 200
        browser.use_screen(WIDE)
        open_unfolded(browser, node)
        wait = {"kind": "peer", "name": "p" * 63, "seconds": 1}
        show_pulls(
            browser,
            record("n" * 63, 0, 1700, f"r.test/{'i' * 200}:1", peer=MIB, upstream=MIB, cache=MIB, waited_for=wait),
            record("short", 9, 9, f"r.test/{'i' * 200}:1", state="failed", error="the registry refused access"),
            record("short", 9, 1, None, present=MIB),
            silent=[LONG_NAME],
        )
        respond_with(browser, "items", crowded_items())
        for selector in ("#findings", "#rollout .node", "#members b", "#goals", "#transfers", "#errors"):
            browser.wait_until(partial(browser.text, selector), f"filling {selector}")
        browser.wait_for("#contents", "r.test/app:1")
        for control in ("#rollout-nodes summary", "#contents button"):
            activate(browser, control)
        assert not texts(browser, ".panel:is([hidden], :not([open]))")
        assert browser.layout_faults(WIDTHS) == {}
        browser.open("about:blank")


def test_layout_faults_are_found(page: Browser) -> None:
    page.wait_for("#members", "this node")
    page.run(
        """document.getElementById('node-name').style.cssText = 'display: inline-block; width: 1em; white-space: nowrap';
        document.getElementById('health').style.cssText = 'width: 1em';
        document.getElementById('saved-scope').style.cssText = 'height: 4px; overflow: hidden'"""
    )
    faults = "\n".join(page.layout_faults([WIDE.width]))
    for fault in (r'"node-1" and "west-1.*" overlap', r'"\w+" is split', r'"on .*" is cut'):
        assert re.search(fault, faults)


@pytest.fixture
def demo(browser: Browser, tmp_path: Path) -> Iterator[Browser]:
    """The page that a newcomer opens after `peerd demo --keep`."""
    log = tmp_path / "demo.log"
    command = [EXECUTABLE, "demo", "--nodes", "3", "--keep", "--image-size", "8MiB"]
    with log.open("wb") as output:
        process = start_child(["env", f"TMPDIR={tmp_path}", *command], stdout=output, stderr=subprocess.STDOUT)
    try:
        wait_until(lambda: "Stop:" in log.read_text(), "running the demo", seconds=180, explain=log.read_text)
        browser.use_screen(WIDE)
        browser.open(re.findall(r"node-1: web page and API at (\S+),", log.read_text())[0])
        yield browser
        browser.open("about:blank")
    finally:
        process.terminate()
        process.wait()


def test_demo_shows_each_pull_with_its_sources(demo: Browser) -> None:
    images = ["demo.example/shop/app:v2", "demo.example/shop/app:v1"]
    demo.wait_until(lambda: texts(demo, "#pulls code") == images, "listing both images")
    activate(demo, "#pulls li:last-child button")
    assert texts(demo, "#rollout .node") == ["node-1", "node-2", "node-3"]
    assert set(texts(demo, "#rollout .cause")) == {""}, "all are complete"
    for sources in texts(demo, "#rollout .sources"):
        assert sum(map(mib, sources.split(", "))) == pytest.approx(8, abs=0.1)
    assert {"peers", "registry"} <= set(texts(demo, "#rollout-legend li"))
    unfold(demo)
    demo.wait_until(lambda: texts(demo, "#contents button") == ["3 of 3", "3 of 3"], "listing both images")
    assert demo.layout_faults([320, PHONE.width, 800, WIDE.width]) == {}


def test_rollout_is_drawn_to_scale(page: Browser) -> None:
    peer = {"kind": "peer", "name": "ip-10-0-0-1.zone.compute.internal", "seconds": 3}
    show_pulls(
        page,
        record("a", 0, 10, upstream=MIB, last_byte_seconds=8, waited_for={**peer, "kind": "upstream", "name": None}),
        record("b", 2, 3, state="abandoned"),
        record("b", 10, 10, peer=3 * MIB, upstream=MIB, present=9 * MIB, waited_for=peer),
        record("c", 15, 1, state="failed", error="<b>no</b>"),
        record("a", -3600, 2, cache=MIB),
        record("a", -7200, 1, "r.test/<img src=x>\u202e\x1b:1"),
        record("a", -9000, 1, None),
        silent=["d"],
    )
    page.wait_for("#rollout", "20 s for 3 nodes")
    assert texts(page, "#rollout-nodes summary") == [
        "a 10 s 1.00 MiB from the registry waited for the registry",
        "b 10 s 3.00 MiB from peers, 1.00 MiB from the registry waited for ip-10-0-0-1 · 1 other pull failed",
        "c 1.0 s failed: <b>no</b>",
    ]
    assert page.text("#pulls-notes") == "Not included: d."
    assert texts(page, "#rollout-axis li") == ["0", "5 s", "10 s", "15 s", "20 s"]
    colours = """[...document.querySelectorAll('#rollout .bar i')].filter(one => one.offsetWidth > 0).map(one => {
        const [part, lane] = [one, one.closest('.lane')].map(each => each.getBoundingClientRect());
        return [one.dataset.source, ...[part.left, part.right].map(x => Math.round(40 * (x - lane.left) / lane.width) / 2)];
    })"""
    assert page.run(colours) == [["upstream", 0, 8], ["peer", 10, 17.5], ["upstream", 17.5, 20]]

    private = f"r.test/…@{made.digest_of(b'None')[:19]}…"
    assert texts(page, "#pulls code") == ["r.test/app:1", "r.test/app:1", "r.test/<img src=x>\ufffd\ufffd:1", private]
    page.run("document.querySelectorAll('#pulls button')[2].click()")
    assert "<img src=x>" in page.text("#rollout-name")
    assert page.run("document.querySelectorAll('main img').length") == 0


def test_pull_with_an_unknown_end_does_not_look_complete(page: Browser) -> None:
    show_pulls(page, record("a", 0, 10, upstream=MIB), record("b", 2, 3, state="unknown"))
    page.wait_for("#pulls", "1 with an unknown end")


def test_large_rollout_shows_its_slowest_nodes(page: Browser) -> None:
    """It has more pulls than the list of recent ones, and the first is the slowest."""
    show_pulls(page, record("first", 0, 500), *(record(f"n{number}", number, 1) for number in range(1, 300)))
    page.wait_for("#rollout", "for 300 nodes, the 20 slowest shown")
    rows = texts(page, "#rollout-nodes summary")
    assert (len(rows), rows[0]) == (20, "first 8 min 20 s")
    activate(page, "#rollout-more")
    assert len(texts(page, "#rollout-nodes summary")) == 300


def test_pulls_that_download_nothing_hide_no_slow_pull(page: Browser) -> None:
    """Neither those of the same node, nor those of other nodes, nor those of other images."""
    registry = {"kind": "upstream", "name": None, "seconds": 30}
    show_pulls(
        page,
        record("slow", 0, 40, upstream=MIB, waited_for=registry),
        record("slow", 41, 1, present=MIB),
        *(record(f"n{number}", began, 1, present=MIB) for number in range(20) for began in (1, 100)),
        *(record("slow", 200, 1, f"r.test/job:{number}", present=MIB) for number in range(5)),
    )
    page.wait_for("#pulls li", "1.0 s to 40 s")
    assert texts(page, "#rollout-nodes summary")[0] == "slow 40 s 1.00 MiB from the registry waited for the registry"


def test_pod_in_back_off_hides_no_slow_pull(page: Browser) -> None:
    show_pulls(
        page,
        record("slow", 0, 20, upstream=MIB, waited_for={"kind": "upstream", "name": None, "seconds": 15}),
        record("quick", 50, 2, "r.test/newer:1", peer=MIB),
        *(record("a", began, 30, "r.test/typo:1", state="failed") for began in (100, 200, 600)),
    )
    page.wait_for("#slowest", "20 s")
    assert page.text("#slowest-remark").startswith("r.test/app:1 on slow · waited for the registry")
    assert page.text("#failed-pulls") == "Pulls failed on 1 node"
    assert page.text("#failure-remark").startswith("latest: r.test/typo:1 on a · failed")
    assert page.text("#rollout-name") == "r.test/app:1"
    assert not texts(page, "#failure-private:not([hidden])")


def test_failed_pull_says_why_its_name_is_hidden(page: Browser) -> None:
    show_pulls(page, record("a", 0, 1, None, state="failed"))
    page.wait_for("#failure-private:not([hidden])", "may be private")


def bottom_of(page: Browser, selector: str) -> float:
    return float(page.run(f"document.querySelector({selector!r}).getBoundingClientRect().bottom + scrollY"))


@pytest.fixture(scope="module")
def busy(browser: Browser, new_folder: Callable[[], Path]) -> Iterator[Browser]:
    """The page of a cluster whose containerds have pulled three images."""
    with ExitStack() as stack:
        folder = new_folder()
        registry = stack.enter_context(running_registry(folder))
        machines, options = [], []
        for _ in range(3):
            mirrors = new_folder()
            machines.append(stack.enter_context(closing(Containerd(hosts_dir=mirrors))))
            machines[-1].start()
            options.append(
                ("--containerd-socket", str(machines[-1].socket), "--containerd-config", str(machines[-1].config))
            )
        shared = ("--registry", f"registry.example={registry.url}", "--hosts", "registry.example")
        nodes = stack.enter_context(
            running_nodes(new_folder(), 3, *PATIENT, *shared, "--cache-size", "256MiB", each=options)
        )
        for name, size in BUSY_IMAGES.items():
            repository, _, tag = name.partition(":")
            build_image(seed=name, layer_size=size // 2).publish(folder / "data", repository, tag)
            with ThreadPoolExecutor(2) as threads:
                list(
                    threads.map(partial(pull_image, name=f"registry.example/{name}"), [one.socket for one in machines])
                )
        browser.use_screen(WIDE)
        browser.open(f"http://{nodes[0].netloc}/")
        browser.wait_until(lambda: browser.text("#pulls").count("3 nodes") == len(BUSY_IMAGES), "listing all pulls")
        browser.wait_for("#saved-remark", f"{3 * BUSY_MIB}.")
        yield browser
        browser.open("about:blank")


def test_rollout_of_containerds(busy: Browser) -> None:
    assert texts(busy, "#pulls code") == [f"registry.example/{name}" for name in reversed(BUSY_IMAGES)]
    busy.run("document.querySelector('#pulls button').click()")
    assert sorted(texts(busy, "#rollout .node")) == ["node-1", "node-2", "node-3"]
    assert {"peers", "registry"} <= set(texts(busy, "#rollout-legend li"))
    assert re.search(
        r"MiB from (peers|the registry|local cache)", busy.run("document.querySelector('.attempts').textContent")
    )


def test_images_in_containerd(busy: Browser) -> None:
    unfold(busy)
    busy.wait_until(lambda: texts(busy, "#contents button") == ["3 of 3"] * len(BUSY_IMAGES), "listing them")
    activate(busy, "#contents button")
    busy.wait_for(".holders", "In containerd: node-1, node-2, node-3")
    busy.run("document.activeElement.blur()")


def save_picture(page: Browser, folder: Path, screen: Screen) -> Path:
    picture = folder / f"page-{screen.name}-{'dark' if screen.dark else 'light'}.png"
    page.save_screenshot(picture, screen)
    return picture


@pytest.mark.parametrize("screen", SCREENS, ids=lambda one: f"{one.name}-{'dark' if one.dark else 'light'}")
def test_page_fits_the_screen(busy: Browser, screen: Screen) -> None:
    """`PEERD_PICTURES=docs/images` also saves the manual's screenshot there."""
    busy.use_screen(screen)
    busy.run("document.querySelectorAll('#pulls-panel ~ details').forEach(one => { one.open = false; })")
    assert bottom_of(busy, ".tiles") < screen.height
    assert bottom_of(busy, "main") - bottom_of(busy, "#pulls-panel") < screen.height
    if (folder := os.environ.get("PEERD_PICTURES")) and screen == WIDE:
        save_picture(busy, Path(folder), screen)
    unfold(busy)
    assert busy.run("document.documentElement.scrollWidth") == screen.width
    chart = "document.querySelector('#chart canvas')?.clientWidth / document.getElementById('chart').clientWidth"
    busy.wait_until(lambda: 0.7 < (busy.run(chart) or 0) <= 1, "resizing the chart")
    background = busy.run("getComputedStyle(document.documentElement).backgroundColor")
    assert (max(map(int, background[4:-1].split(","))) < 64) == screen.dark


def test_pictures_of_the_manual_can_be_made(busy: Browser, tmp_path: Path) -> None:
    screen = SCREENS[-1]
    busy.use_screen(screen)
    screenshot = save_picture(busy, tmp_path, screen)
    header = screenshot.read_bytes()[:24]
    assert header[:8] == b"\x89PNG\r\n\x1a\n"
    assert struct.unpack(">II", header[16:]) == (screen.width, screen.height)


def test_page_has_no_errors_and_uses_no_other_servers(busy: Browser) -> None:
    urls = busy.requested_urls()
    assert f"{busy.run('location.origin')}/api/v1/events" in urls
    # The only servers are the nodes whose pages were opened. A test may leave a page before it asks for events.
    opened = {url.split("/")[2] for url in urls if re.fullmatch(r"http://127\.0\.0\.1:\d+/", url)}
    assert {url.split("/")[2] for url in urls if not url.startswith(("about:", "data:"))} == opened
    # Requests for events failed while a test had stopped the node.
    assert [error for error in busy.errors() if "/api/v1/" not in error] == []
