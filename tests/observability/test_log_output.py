"""Log lines on stderr contain no credentials, and what happens for every chunk or read does not fill the log."""

import json
import logging
import re
from collections.abc import Iterator

import pytest

from app.concurrency.response_outcome import ResponseOutcome
from app.content.url_names import public_name
from app.observability import logs
from app.observability.logs import Repetitions, silence_http_libraries
from app.observability.recent_errors import RecentErrors
from app.observability.request_log import log_request, shown_path


@pytest.fixture(autouse=True)
def _other_tests_keep_their_handlers() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers, root.level
    yield
    root.handlers = handlers
    root.setLevel(level)


@pytest.mark.parametrize("form", ["json", "text"])
def test_messages_and_tracebacks_have_no_signatures(form: str, capsys: pytest.CaptureFixture[str]) -> None:
    logs.set_up(level="info", form=form, node="node-a", version="1")  # type: ignore[arg-type]
    url = "https://host.test/file?sv=1&sig=secret"
    try:
        try:
            raise ValueError(f"cannot read {url}")
        except ValueError as error:
            raise RuntimeError("request failed") from error
    except RuntimeError:
        logging.getLogger("app").exception("defect with %s", url)
    output = capsys.readouterr().err
    assert "secret" not in output
    assert output.count("https://host.test/file?sv=1&sig=***") == 2
    text = json.loads(output)["exc_info"] if form == "json" else output
    assert "ValueError: cannot read" in text
    assert "RuntimeError: request failed" in text


def test_status_page_gets_exception_of_logged_error() -> None:
    logs.set_up(level="info", form="json", node="node-a", version="1")
    recent = RecentErrors()
    with recent.listening():
        try:
            raise ValueError("no such chunk")
        except ValueError:
            logging.getLogger("app").exception("a fetch failed")
    assert recent.newest_first()[0].message == "a fetch failed: ValueError: no such chunk"


def test_disconnected_nodes_leave_no_traceback_of_grpc(capsys: pytest.CaptureFixture[str]) -> None:
    logs.set_up(level="info", form="text", node="node-a", version="1")
    library = logging.getLogger("grpc._cython.cygrpc")
    library.error("ExecuteBatchError raised in core by servicer method [/peerd.gossip.v1.Gossip/Greet]")
    library.error("Unexpected [ValueError] raised by servicer method [/peerd.gossip.v1.Gossip/Greet]")
    assert capsys.readouterr().err.count("servicer") == 1


def test_libraries_log_nothing_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    silence_http_libraries()
    with caplog.at_level(logging.DEBUG):
        for name in ("httpcore.connection", "httpx", "urllib3.connection"):
            logging.getLogger(name).warning("https://a.example/?sig=SECRET")
    assert caplog.text == ""


@pytest.mark.parametrize(
    ("path", "status", "ending", "level"),
    [
        (b"/blobs/https://host.test/disk", 206, ResponseOutcome.WHOLE, "DEBUG"),
        (b"/v2/app/blobs/sha256:0", 206, ResponseOutcome.WHOLE, "DEBUG"),
        (b"/blobs/https://host.test/disk", 206, ResponseOutcome.BROKEN, "INFO"),
        (b"/blobs/https://host.test/disk", 502, ResponseOutcome.WHOLE, "INFO"),
        (b"/blobs/https://host.test/disk", 200, ResponseOutcome.WHOLE, "INFO"),
        (b"/v2/app/manifests/v1", 200, ResponseOutcome.WHOLE, "INFO"),
    ],
)
def test_successful_ranged_reads_are_logged_only_for_debugging(
    caplog: pytest.LogCaptureFixture, path: bytes, status: int, ending: ResponseOutcome, level: str
) -> None:
    with caplog.at_level(logging.DEBUG):
        log_request("GET", path, status, ending, 0.1, b"read-7")
    assert [(record.levelname, vars(record)["correlationid"]) for record in caplog.records] == [(level, "read-7")]


def test_warnings_about_a_failing_disk_are_shown_once_a_minute() -> None:
    def shown(logger: str) -> list[int]:
        repetitions = Repetitions()
        records = (logging.makeLogRecord({"name": logger, "msg": "chunk %d", "created": at}) for at in range(130))
        return [int(record.created) for record in records if repetitions.filter(record)]

    assert shown("app.download.fill") == [0, 60, 120]
    assert len(shown("peerd.request")) == 130


@pytest.mark.parametrize(
    ("path", "shown"),
    [
        (b"/blobs/http://user:secret@host.test/file", "/blobs/http://***@host.test/…ID"),
        (b"/blobs/http%3A%2F%2Fuser%3Asecret%40host.test%2Ffile", "/blobs/http%3A%2F%2F***@host.test/…ID"),
        (b"/blobs/https://host.test/file?sig=secret", "/blobs/https://host.test/…ID"),
        (b"/blobs/https://host.test/t/secret/team/file", "/blobs/https://host.test/…ID"),
        (b"/blobs/https:/host.test/t/secret/", "/blobs/https:/host.test/…ID"),
        (b"/blobs/https://host.test/secret/blobs/file;id=secret", "/blobs/https://host.test/…ID"),
        (b"/blobs/https%3A%2F%2Fhost.test%2Fsecret%2Ffile", "/blobs/https%3A%2F%2Fhost.test/…ID"),
        (b"/blobs/host.test/secret/file", "/blobs/host.test/…ID"),
        (b"/t/secret/blobs/https://host.test/file", "/…/blobs/https://host.test/…ID"),
        (b"/api/v1/contents/https:%2F%2Fhost.test%2Fsecret%2Ffile", "/api/v1/contents/https:%2F%2Fhost.test/…ID"),
        (b"/api/v1/contents/docker.io/library/app:v1", "/api/v1/contents/docker.io/library/app:v1"),
        (b"/v2/library/alpine/blobs/sha256:0", "/v2/library/alpine/blobs/sha256:0"),
        (b"/blobs/https://host.test/a@b", "/blobs/https://host.test/…ID"),
        (b"/v2/library/alpine/manifests/3.20", "/v2/library/alpine/manifests/3.20"),
    ],
)
def test_logged_paths_have_no_passwords_or_signatures(path: bytes, shown: str) -> None:
    assert re.sub("…[0-9a-f]{8}$", "…ID", shown_path(path)) == shown


def test_log_and_lists_give_a_url_the_same_id() -> None:
    url = "https://host.test/s/secret?download=1"
    assert shown_path(f"/blobs/{url}".encode()) == f"/blobs/{public_name(url)}"
