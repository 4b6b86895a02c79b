"""`/docs` in a real browser, with a real node behind it, whose upstreams have what the examples name."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import yaml_texts
from tests.support.hub import Hub
from tests.support.made import digest_of
from tests.support.nodes import Node, running_alone
from tests.support.oci import descriptor, document
from tests.support.origin import Origin, always, file
from tests.support.waiting import wait_until
from tests.upstream.certificates import Authority
from tests.upstream.conversation import Asked, Wire, response
from tests.web.browser import PHONE, WIDE, Browser, Screen

pytestmark = pytest.mark.system

DESCRIPTION = yaml_texts.parse((Path(__file__).parents[2] / "openapi" / "peerd.yaml").read_text())
OPERATIONS = {one["operationId"]: one for path in DESCRIPTION["paths"].values() for one in path.values()}
BLOB = b"hello from peerd\n"
BLOB_STORE = "account.blob.core.windows.net"
RESPONSE = ".live-responses-table .response"
SECONDS_MAX = 240  # Swagger UI needs far more CPU time than the status page.

# All other operations respond with the first status of their description.
STATUSES = {
    "purge_content": 404,  # The preset names nothing.
    "get_preheat": 404,  # An ID is known only after the preheat has started.
    **dict.fromkeys(("check_at_registry", "simulate_pull", "select_authorized"), 403),  # A browser has no key.
    "get_docs_with_slash": 200,  # The browser follows the redirect.
}


@pytest.fixture(scope="module")
def upstream() -> Iterator[Origin]:
    """The registry and the blob store of the examples."""
    with Origin.running() as origin:
        origin.manifest("library/app", document(config=descriptor("text/plain", BLOB), layers=[]), "v1")
        origin.at(f"/v2/library/app/blobs/{digest_of(BLOB)}", file(BLOB))
        for path, media_type, body in (
            ("tags/list", "application/json", {"name": "library/app", "tags": ["v1"]}),
            (f"referrers/{digest_of(BLOB)}", "application/vnd.oci.image.index.v1+json", {"manifests": []}),
        ):
            origin.at(f"/v2/library/app/{path}", file(json.dumps(body).encode(), Content_Type=media_type))
        origin.at("/layers/hello.txt", file(BLOB, ETag='"1"'))
        yield origin


@pytest.fixture(scope="module")
def node(upstream: Origin, hub: Hub, new_folder: Callable[[], Path]) -> Iterator[Node]:
    """A node that has `upstream` as its proxy, so that no request leaves this machine."""
    authority = Authority(new_folder())

    async def tunnel(_asked: Asked, wire: Wire) -> None:
        context = authority.server(BLOB_STORE)
        wire.writer.write(b"HTTP/1.1 200 Connected\r\n\r\n")
        await wire.writer.start_tls(context)

    upstream.at(f"{BLOB_STORE}:443", tunnel)
    hub.repository("sentence-transformers/all-MiniLM-L6-v2").push({"config.json": b"{}"})
    options = ("--registry", f"docker.io={upstream.url}", "--hub", f"hf={hub.url}", "--upstream-ca", str(authority.ca))
    proxy = ("env", f"HTTP_PROXY={upstream.url}", f"HTTPS_PROXY={upstream.url}", "NO_PROXY=", "no_proxy=")
    with running_alone(new_folder(), *options, around=proxy) as running:
        yield running


@pytest.fixture
def docs(browser: Browser, node: Node) -> Iterator[Browser]:
    """The page as a new reader finds it."""
    with browser.another_window() as page:
        page.use_screen(WIDE)
        page.open(f"http://{node.netloc}/docs/")
        wait_until(lambda: page.text(".opblock"), "showing a route", seconds=SECONDS_MAX)
        yield page


class Shown(NamedTuple):
    """What the page shows after "Execute"."""

    url: str
    status: int
    body: str


def execute(docs: Browser, name: str, **typed: str) -> Shown:
    """Open an operation, press "Try it out", fill in these parameters, and press "Execute".

    Each click draws all unfolded parts again, so the other operations and sections are folded first.
    """
    [tag] = OPERATIONS[name]["tags"]
    block = f"#operations-{tag}-{name}"

    def wait_for(selector: str) -> str:
        element = f"document.querySelector({json.dumps(f'{block} {selector}')})"
        wait_until(lambda: docs.run(f"{element} !== null"), f"showing {selector} of {name}", seconds=SECONDS_MAX)
        return element

    others = f".opblock-tag[data-is-open=true]:not([data-tag={tag}]), .opblock.is-open .opblock-summary-control"
    own = f".opblock-tag[data-is-open=false][data-tag={tag}]"
    docs.run(f"document.querySelectorAll('{others}, {own}').forEach(one => one.click())")
    for control in (".opblock-summary-control", ".try-out__btn"):
        docs.run(f"{wait_for(control)}.click()")
    button = wait_for(".execute")
    for parameter, text in typed.items():
        docs.fill(f"{block} [data-param-name={parameter}] input", text)
        docs.press("Tab")
    docs.run(f"{button}.click()")
    status = docs.run(f"{wait_for(f'{RESPONSE} .response-col_status')}.innerText")
    body = docs.text(f"{block} {RESPONSE} .response-col_description")
    return Shown(docs.text(f"{block} .request-url pre"), int(status.split()[0]), body)


def cached_keys(node: Node) -> set[str]:
    return {one["key"] for one in json.loads(node.ask("/api/v1/contents").body)["contents"]}


def test_page_begins_with_a_route_and_links_back(docs: Browser, node: Node) -> None:
    assert docs.run("location.pathname") == "/docs", "the slash at the end is redirected"
    for screen in (PHONE, Screen("tablet", 820, 1100), WIDE):
        docs.use_screen(screen)
        assert docs.run("document.querySelector('.opblock').getBoundingClientRect().bottom + scrollY") < screen.height
    assert docs.run("document.querySelector('nav a').href") == f"http://{node.netloc}/"


def test_page_has_the_theme_of_the_status_page_and_fits_a_phone(docs: Browser, node: Node) -> None:
    def is_dark() -> bool:
        colour = docs.run("getComputedStyle(document.documentElement).backgroundColor")
        return max(map(int, re.findall(r"\d+", colour)[:3])) < 64 and not colour.startswith("rgba")

    assert not is_dark()
    with docs.another_window() as status:
        status.open(f"http://{node.netloc}/")
        status.wait_for("#live", "live")
        status.run("for (const _ of ['light', 'dark']) document.getElementById('theme').click()")
        docs.open(f"http://{node.netloc}/docs?again")
        wait_until(
            lambda: docs.run("location.search") and docs.text(".opblock"), "showing a route", seconds=SECONDS_MAX
        )
        assert is_dark()
        status.run("document.getElementById('theme').click()")
    docs.wait_until(lambda: not is_dark(), "following the system again")
    assert docs.layout_faults([320, PHONE.width, 800]) == {}
    docs.run("document.querySelector('.information-container summary').click()")
    execute(docs, "list_items")
    assert docs.layout_faults([320, PHONE.width, 800]) == {}


@pytest.mark.timeout(900)
def test_every_operation_works_with_its_presets_and_deletes_nothing(docs: Browser, node: Node) -> None:
    docs.run("document.querySelector('.information-container summary').click()")
    shown = {}
    keys: set[str] = set()
    for name in OPERATIONS:  # The mirror is first, so the lists and the purge find a cache with content.
        shown[name] = execute(docs, name)
        before, keys = keys, cached_keys(node)
        assert before <= keys, name
    expected = {name: STATUSES.get(name, int(min(one["responses"]))) for name, one in OPERATIONS.items()}
    assert {name: one for name, one in shown.items() if one.status != expected[name]} == {}
    for name, text in {
        "list_tags": '"v1"',
        "list_items": "docker.io/library/app:v1",
        "list_contents": digest_of(BLOB),
        "post_to_hub": "config.json",
        "stream_events": "event: status",
    }.items():
        assert text in shown[name].body, name
    assert [name for name, one in shown.items() if "all_nodes=true" in one.url or "image=" in one.url] == []
    assert docs.run("document.querySelector('.information-container details').open"), "updates have folded it"


def test_authorization_is_sent(docs: Browser, upstream: Origin) -> None:
    async def only_with_token(asked: Asked, wire: Wire) -> None:
        is_authorized = asked.headers.get("authorization") == "Bearer typed"
        await (file(BLOB, ETag='"1"') if is_authorized else always(response(401)))(asked, wire)

    url = upstream.at("/private.txt", only_with_token)
    assert execute(docs, "head_file", url=url).status == 401
    assert execute(docs, "get_file", url=url, Authorization="Bearer typed").status == 200
