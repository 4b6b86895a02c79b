"""The page in a real browser, with real nodes behind it."""

import os
import signal
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.conftest import Cluster
from tests.containerd.unmirrored import unmirrored_image
from tests.keeping.lists import write_list
from tests.operations.images import MIB, NAME, GatedRegistry, layer, pull
from tests.page.browser import WIDE, Browser, Screen
from tests.support.blob_store import BlobStore
from tests.support.hub import Hub
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, file

pytestmark = pytest.mark.system

SCREENS = [
    Screen(name, width, height, dark)
    for name, width, height in (("wide", WIDE.width, WIDE.height), ("tablet", 820, 1100), ("phone", 390, 844))
    for dark in (False, True)
]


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
        assert "from upstream" in page.run(f"document.querySelector({row!r}).querySelector('.split').title")
        assert page.text("#transfers-count") == "1 running"
        images.open()
        page.wait_until(lambda: page.text(f"{row} .state") == "finished", "showing that it has finished")
    assert download.result().correct
    assert "3.00 MiB" in page.text(f"{row} .facts")
    page.wait_until(lambda: page.text("#transfers-count") == "none running", "showing no running transfer")


def test_saved_traffic_and_copies(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("saved", layer("saved", 4 * MIB))
    for node in nodes:
        pull(node, "saved", built)
    # Three clients and one upstream copy save two thirds. Earlier tests may reduce that, but never below one third.
    page.wait_until(
        lambda: page.text("#saved").endswith("%") and int(float(page.text("#saved")[:-1])) > 33, "showing saved traffic"
    )
    for node in nodes:
        row = f"#members tr[data-key='member {node.name}']"
        page.wait_for(row, "of 256 MiB")
    assert page.run("[...document.querySelectorAll('#members tr.zone')].map(row => row.innerText)") == [
        "west-1 · 2 of 2 alive",
        "west-2 · 1 of 1 alive",
    ]
    row = f"#images tr[data-key='{NAME}/saved']"
    page.wait_for(row, "1.00")
    assert page.run(f"[...document.querySelector({row!r}).cells].slice(0, 4).map(cell => cell.textContent)") == [
        f"{NAME}/saved",
        *["4.00 MiB"] * 2,
        "1.00",
    ]
    page.wait_for(row, "s ago")
    page.wait_until(
        lambda: page.text("#images-count") == "received by 3 members since their start", "showing data of all members"
    )
    # The legend has a rate for each source, and the chart is not empty.
    assert page.run("document.querySelectorAll('#legend li').length") == 4
    painted = """(() => {
        const canvas = document.querySelector('#chart canvas');
        const colours = new Set(new Uint32Array(
            canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height).data.buffer));
        return colours.size;
    })()"""
    page.wait_until(lambda: int(page.run(painted)) > 3, "drawing the chart")


def test_unmirrored_registry(browser: Browser, tmp_path: Path) -> None:
    with unmirrored_image(tmp_path) as options, running_alone(tmp_path, *options) as node:
        browser.open(f"http://{node.netloc}/")
        browser.wait_for("#findings-panel:not([hidden])", "other.test (1.00 GiB)")
        assert browser.text("#remedy pre") == "--hosts 'mirrored.test other.test'"
        browser.wait_for("#tile-health:is([data-state=warning], [data-state=failed])", "finding")
        browser.open("about:blank")


def test_kept_content(browser: Browser, origin: Origin, tmp_path: Path) -> None:
    url = origin.at("/kept.bin", file(bytes(MIB), ETag='"1"'))
    with running_alone(tmp_path, *write_list(tmp_path / "peerd.yaml", [url, {"url": url + "2", "copies": 2}])) as node:
        browser.open(f"http://{node.netloc}/")
        browser.wait_for("#goals tr:last-child", "failed on node-1")
        assert " ".join(browser.text("#goals tr:first-child").split()).endswith("1.00 MiB 1 of 1 ready for all clients")
        assert browser.text("#goals-count") == "1 of 2 complete"
        browser.open("about:blank")


def test_chart_begins_before_the_page_was_opened(browser: Browser, cluster: Cluster, origin: Origin) -> None:
    [node] = cluster(1)
    url = origin.at("/early.bin", file(bytes(MIB), ETag='"1"'))
    assert node.ask(f"/blobs/{url}").status == 200
    node.program.wait_until(lambda: f'"upstream":{MIB}'.encode() in node.ask("/api/v1/history").body, "taking a sample")
    browser.open(f"http://{node.netloc}/")
    # The row in the middle of the chart crosses an area in the colour of upstream.
    is_painted = """(() => {
        const canvas = document.querySelector('#chart canvas');
        if (canvas === null) return false;
        const colour = getComputedStyle(document.querySelector('#legend [data-source=upstream]')).backgroundColor;
        const row = canvas.getContext('2d').getImageData(0, canvas.height / 2, canvas.width, 1).data;
        return row.some((_, at) => at % 4 === 0 && `rgb(${row.slice(at, at + 3).join(', ')})` === colour);
    })()"""
    browser.wait_until(lambda: browser.run(is_painted), "drawing the earlier download")


def test_failed_member_returns(page: Browser, nodes: list[Node]) -> None:
    row = "#members tr[data-key='member node-3']"
    assert page.text(f"{row} .state") == "alive"
    nodes[2].program.end(signal.SIGKILL)
    page.wait_until(lambda: page.text(f"{row} .state") == "failed", "showing that it failed")
    assert "1 of 3 failed" in page.text("#tile-health")
    assert page.run("document.getElementById('announcer').textContent") == "node-3 failed"
    nodes[2].program.start_again()
    page.wait_until(lambda: page.text(f"{row} .state") == "alive", "showing that it is alive")
    page.wait_for("#tile-health", "3 alive")


def test_unreachable_node(page: Browser, nodes: list[Node]) -> None:
    with nodes[0].program.stopped():
        page.wait_for("#live", "unreachable")
    page.wait_until(lambda: page.text("#live") == "live", "reconnecting")
    page.wait_for("#tile-health", "3 alive")


def test_no_panel_is_called_empty_before_the_node_has_answered(page: Browser) -> None:
    """The page's own HTML is what a reader sees while it is connecting."""
    notes = page.run(
        "fetch('.').then(answer => answer.text())"
        ".then(html => [...new DOMParser().parseFromString(html, 'text/html').querySelectorAll('.empty')])"
        ".then(notes => notes.map(note => note.hidden))"
    )
    assert set(notes) == {True}


def test_nginx_passes_events_on_immediately(nodes: list[Node]) -> None:
    with nodes[0].connect() as wire:
        assert wire.begin("/api/v1/events").headers["x-accel-buffering"] == "no"


def test_recent_errors(browser: Browser, cluster: Cluster, blob_store: BlobStore) -> None:
    # A single node: among several, any of them could be the one that asks upstream and logs the error.
    [node] = cluster(1, "--tag-ttl", "1s")
    browser.open(f"http://{node.netloc}/")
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
    page.run(
        """(() => {
            const filter = document.getElementById('contents-filter');
            filter.value = 'LISTED';
            filter.dispatchEvent(new Event('input'));
        })()"""
    )
    assert page.run("document.querySelectorAll('#contents tr').length") == 1
    page.wait_for("#contents", "100 %")
    assert "1 of" in page.text("#contents-count")


def test_names_of_an_image_a_file_and_a_model(
    page: Browser, nodes: list[Node], images: GatedRegistry, origin: Origin, hub: Hub
) -> None:
    built = images.publish("team/named", layer("named"))
    pull(nodes[0], "team/named", built)
    url = origin.at("/data/<img/src=x>.bin", file(b"x" * 2048, ETag='"1"'))
    assert nodes[0].ask(f"/blobs/{url}").status == 200
    commit = hub.repository("org/tiny").push({"config.json": b"{}", "model.safetensors": bytes(MIB)})
    assert nodes[0].ask("/hf/org/tiny/resolve/main/model.safetensors").status == 200
    rows = "[...document.querySelectorAll('#contents tr')].map(row => [...row.querySelectorAll('code, .kind, .number')].map(one => one.textContent))"
    expected = [
        [f"hf://org/tiny@{commit[:12]}…", "model", "1.00 MiB"],
        [url.removeprefix("http://"), "file", "2.00 KiB"],
        [f"{NAME}/team/named:1", "image", "3.00 MiB"],
    ]
    page.wait_until(lambda: page.run(rows)[:3] == expected, "listing them, the latest first")
    transfers = "[...document.querySelectorAll('#transfers code')].map(one => one.textContent)"
    page.wait_until(lambda: page.run(transfers)[:3] == [row[0] for row in expected], "naming their transfers")
    page.wait_until(lambda: expected[1][0] in page.run(transfers.replace("#transfers", "#images")), "naming its copies")
    assert page.run("document.querySelectorAll('main img').length") == 0


def test_keyboard_control(page: Browser) -> None:
    focused = "document.activeElement.id || document.activeElement.className || document.activeElement.textContent"
    order = []
    for _ in range(7):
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
    page.run("document.querySelector('[name=scope]:checked').focus()")
    page.press("ArrowRight")
    assert page.run("document.querySelector('[name=scope]:checked').value") == "cluster"


def test_theme_is_remembered(page: Browser, nodes: list[Node]) -> None:
    page.run("document.getElementById('theme').click()")
    page.open(f"http://{nodes[0].netloc}/")
    page.wait_until(lambda: page.text("#live") == "live", "live")
    assert page.run("document.documentElement.dataset.theme") == "light"
    page.run("localStorage.clear()")


def test_text_from_requests_is_escaped(page: Browser, nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("marked", layer("marked"))
    evil = "<img/src=x/onerror=document.title='taken'>"
    target = f"/v2/marked/blobs/{built.blobs[1].digest}?ns={NAME}"
    assert nodes[0].ask(target, headers={"X-MS-Peerd-CorrelationId": evil}).correct
    titles = "[...document.querySelectorAll('#transfers li')].map(row => row.title)"
    page.wait_until(lambda: f"request {evil}" in page.run(titles), "showing the correlation ID")
    assert page.run("document.querySelectorAll('main img').length") == 0
    assert page.run("document.title") == "peerd: node-1"


@pytest.fixture(scope="module")
def busy(browser: Browser, nodes: list[Node], images: GatedRegistry) -> Browser:
    """The page of a busy cluster: all nodes pull several images."""
    browser.use_screen(WIDE)
    browser.open(f"http://{nodes[0].netloc}/")
    browser.wait_for("#tile-health", "3 alive")
    for number, size in enumerate((6, 2, 4, 8)):
        built = images.publish(
            f"busy/{number}", layer(f"busy/{number}", size * MIB), layer(f"busy/{number}/small", 2 * MIB)
        )
        sent = browser.text("#served")
        for place in range(3):
            pull(nodes[(number + place) % 3], f"busy/{number}", built)
        browser.wait_until(lambda sent=sent: browser.text("#served") != sent, "showing the sent bytes")
    return browser


@pytest.mark.parametrize("screen", SCREENS, ids=lambda one: f"{one.name}-{'dark' if one.dark else 'light'}")
def test_page_fits_the_screen(busy: Browser, tmp_path: Path, screen: Screen) -> None:
    busy.use_screen(screen)
    assert busy.run("document.documentElement.scrollWidth") == screen.width
    chart = "document.querySelector('#chart canvas').clientWidth / document.getElementById('chart').clientWidth"
    busy.wait_until(lambda: 0.7 < busy.run(chart) <= 1, "resizing the chart")
    background = busy.run("getComputedStyle(document.documentElement).backgroundColor")
    assert (max(map(int, background[4:-1].split(","))) < 64) == screen.dark
    busy.run("new Promise(requestAnimationFrame)")  # Until the chart is redrawn.
    # `PEERD_PICTURES=docs/images` saves the screenshots there.
    name = f"page-{screen.name}-{'dark' if screen.dark else 'light'}.png"
    screenshot = Path(os.environ.get("PEERD_PICTURES", tmp_path)) / name
    busy.save_screenshot(screenshot, screen)
    header = screenshot.read_bytes()[:24]
    assert header[:8] == b"\x89PNG\r\n\x1a\n"
    assert struct.unpack(">II", header[16:]) == (screen.width, screen.height)


def test_page_has_no_errors_and_uses_no_other_servers(busy: Browser, nodes: list[Node]) -> None:
    urls = busy.requested_urls()
    assert f"http://{nodes[0].netloc}/api/v1/events" in urls
    # The only servers are the nodes whose pages were opened.
    opened = {url.split("/")[2] for url in urls if url.endswith("/api/v1/events")}
    assert {url.split("/")[2] for url in urls if not url.startswith("about:")} == opened
    # Requests for events failed while a test had stopped the node.
    assert [error for error in busy.errors() if "/api/v1/" not in error] == []
