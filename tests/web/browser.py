"""Controls Chromium over a pipe with the DevTools protocol (https://chromedevtools.github.io/devtools-protocol/)."""

import base64
import json
import os
import select
import signal
import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.needs import installed
from tests.support.traces import with_home
from tests.support.waiting import wait_until

SECONDS_MAX = 60.0
OPTIONS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--hide-scrollbars",
    "--system-font-family=DejaVu Sans",
    # Extensions and the pages of the browser's own controls only cost CPU time.
    "--disable-extensions",
    "--disable-component-extensions-with-background-pages",
    "--disable-features=InitialWebUI,PreloadTopChromeWebUI,WebUIOmniboxAimPopup,WebUIOmniboxPopup,WebUIReloadButton",
    # So do the emulation of a GPU, and optimising scripts that run only briefly.
    "--disable-software-rasterizer",
    "--js-flags=--no-turbofan --no-maglev",
    # Otherwise each navigation starts a process, and earlier pages stay alive.
    "--process-per-site",
    "--disable-back-forward-cache",
    # Only this machine is reachable, so a page that needs other servers fails.
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
)


@dataclass(frozen=True)
class Screen:
    """Size and colour scheme of a screen."""

    name: str
    width: int
    height: int
    dark: bool = False


WIDE = Screen("wide", 1280, 900)
PHONE = Screen("phone", 390, 844)
_LAYOUT_FAULTS = Path(__file__).with_name("layout.js").read_text()


class _Pipe:
    """The connection to Chromium, for all its pages. `events` has what each page's session has reported."""

    def __init__(self, commands: int, answers: int) -> None:
        self.events: defaultdict[str | None, list[dict[str, Any]]] = defaultdict(list)
        self._commands = commands
        self._answers = answers
        self._buffer = bytearray()
        self._number = 0

    def call(self, session: str | None, method: str, **params: Any) -> dict[str, Any]:
        self._number += 1
        message = {"id": self._number, "method": method, "params": params}
        if session is not None:
            message["sessionId"] = session
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        while True:
            answer = self._next_message()
            if answer.get("id") == self._number:
                if "error" in answer:
                    pytest.fail(f"{method}: {answer['error']}")
                return dict(answer["result"])
            if "method" in answer:
                self.events[answer.get("sessionId")].append(answer)

    def _next_message(self) -> dict[str, Any]:
        while (end := self._buffer.find(b"\0")) < 0:
            if not select.select([self._answers], [], [], SECONDS_MAX)[0]:
                pytest.fail(f"no message from the browser for {SECONDS_MAX:.0f} s")
            piece = os.read(self._answers, 1 << 16)
            if not piece:
                pytest.fail("the browser has ended")
            self._buffer += piece
        message = json.loads(self._buffer[:end])
        del self._buffer[: end + 1]
        return dict(message)


class Browser:
    """One page of a browser, in a window of its own, so that it is always visible."""

    def __init__(self, pipe: _Pipe) -> None:
        self._pipe = pipe
        self._target = pipe.call(None, "Target.createTarget", url="about:blank", newWindow=True)["targetId"]
        self._session = pipe.call(None, "Target.attachToTarget", targetId=self._target, flatten=True)["sessionId"]
        self._events = pipe.events[self._session]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self._call(f"{domain}.enable")

    @contextmanager
    def another_window(self) -> Iterator[Browser]:
        """Open another page within this block. It shares the connections and the storage with this page."""
        with closing(Browser(self._pipe)) as window:
            yield window

    def close(self) -> None:
        self._pipe.call(None, "Target.closeTarget", targetId=self._target)

    def run_before_each_page(self, script: str) -> None:
        self._call("Page.addScriptToEvaluateOnNewDocument", source=script)

    @contextmanager
    def blocking(self, pattern: str) -> Iterator[None]:
        """Within this block, requests fail if their URL matches the pattern, in which `*` is any text."""
        self._call("Network.setBlockedURLs", urls=[pattern])
        try:
            yield
        finally:
            self._call("Network.setBlockedURLs", urls=[])

    def open(self, url: str) -> None:
        """Open a page. Does not wait until it is displayed."""
        self._call("Page.navigate", url=url)

    def use_screen(self, screen: Screen, *, animates: bool = False) -> None:
        """Use this screen's size and colour scheme from now on. Without a GPU, animations cost much CPU time."""
        self._call(
            "Emulation.setDeviceMetricsOverride",
            width=screen.width,
            height=screen.height,
            deviceScaleFactor=1,
            mobile=False,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if screen.dark else "light"}
        motion = {"name": "prefers-reduced-motion", "value": "no-preference" if animates else "reduce"}
        self._call("Emulation.setEmulatedMedia", features=[scheme, motion])

    def run(self, expression: str) -> Any:
        """The value of a JavaScript expression; promises are awaited."""
        answer = self._call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in answer:
            pytest.fail(f"{expression}: {answer['exceptionDetails']}")
        return answer["result"].get("value")

    def text(self, selector: str) -> str:
        """The visible text of the first matching element; empty if there is none."""
        return str(self.run(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def press(self, key: str) -> None:
        """Press and release a key."""
        codes = {"Tab": 9, "Enter": 13, " ": 32}
        text = {"Enter": "\r", " ": " "}.get(key, "")
        fields = {"key": key, "windowsVirtualKeyCode": codes[key], "text": text}
        self._call("Input.dispatchKeyEvent", type="keyDown" if text else "rawKeyDown", **fields)
        self._call("Input.dispatchKeyEvent", type="keyUp", **fields)

    def focus(self, selector: str) -> None:
        self.run(f"document.querySelector({json.dumps(selector)}).focus()")

    def fill(self, selector: str, text: str) -> None:
        """Replace the text of an input field, as if it were typed."""
        self.focus(selector)
        self.run("document.activeElement.select()")
        self._call("Input.insertText", text=text)

    def tap(self, selector: str) -> None:
        """Touch the middle of an element. The touch misses if the page moves in the meantime."""
        point = self.run(
            f"""(() => {{
                const element = document.querySelector({json.dumps(selector)});
                element.scrollIntoView({{ block: 'center' }});
                const {{ x, y, width, height }} = element.getBoundingClientRect();
                return {{ x: x + width / 2, y: y + height / 2 }};
            }})()"""
        )
        self._call("Input.dispatchTouchEvent", type="touchStart", touchPoints=[point])
        self._call("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])

    def wait_until(self, holds: Callable[[], object], what: str) -> None:
        """`waiting.wait_until`, which shows the text of the page after a failure."""
        wait_until(holds, what, explain=lambda: f"the page shows:\n{self.text('body')}")

    def wait_for(self, selector: str, text: str) -> None:
        """Wait until an element contains this text."""
        self.wait_until(lambda: text in self.text(selector), f"showing {text!r} in {selector}")

    def save_screenshot(self, path: Path, screen: Screen) -> None:
        """Save the first screen of the page as a PNG."""
        clip = {"x": 0, "y": 0, "width": screen.width, "height": screen.height, "scale": 1}
        data = self._call("Page.captureScreenshot", format="png", clip=clip)["data"]
        path.write_bytes(base64.b64decode(data))

    def layout_faults(self, widths: Iterable[int]) -> dict[str, list[int]]:
        """Each text that overlaps another or is cut off, with the screen widths at which it is."""
        found = defaultdict(list)
        for width in widths:
            self.use_screen(Screen("any", width, WIDE.height))
            for fault in self.run(f"({_LAYOUT_FAULTS})()"):
                found[fault].append(width)
        return dict(found)

    def errors(self) -> list[str]:
        """Errors since the start: in scripts, and of the browser, such as violations of the Content-Security-Policy."""
        self.run("0")
        found = []
        for event in self._events:
            match event["method"], event["params"]:
                case "Runtime.exceptionThrown", params:
                    found.append(json.dumps(params["exceptionDetails"]))
                case "Log.entryAdded", {"entry": {"level": "error", "text": text, **entry}}:
                    found.append(f"{text} {entry.get('url', '')}")
        return found

    def requested_urls(self) -> list[str]:
        """The URLs that the page has requested."""
        self.run("0")
        return [one["params"]["request"]["url"] for one in self._events if one["method"] == "Network.requestWillBeSent"]

    def _call(self, method: str, **params: Any) -> dict[str, Any]:
        return self._pipe.call(self._session, method, **params)


@contextmanager
def running_browser(folder: Path) -> Iterator[Browser]:
    """Run a browser with a new profile within this block."""
    command = [
        installed("chromium", "chromium"),
        *OPTIONS,
        "--remote-debugging-pipe",
        f"--user-data-dir={folder / 'profile'}",
    ]
    browser_input, commands = os.pipe()
    answers, browser_output = os.pipe()
    with (folder / "chromium.log").open("wb") as log:
        # Chromium reads from descriptor 3 and writes to 4. Killing the process group also ends its child processes.
        process = subprocess.Popen(
            ["bash", "-c", f'exec "$@" 3<&{browser_input} 4>&{browser_output}', "chromium", *command],
            pass_fds=(browser_input, browser_output),
            env=with_home(folder),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    os.close(browser_input)
    os.close(browser_output)
    try:
        yield Browser(_Pipe(commands, answers))
    finally:
        os.close(commands)
        os.close(answers)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
