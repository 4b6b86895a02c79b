"""What happens for every chunk or read must not fill the log."""

import logging

import pytest

from app.ending import Ending
from app.observability.logs import Repetitions
from app.observability.request import log_request


@pytest.mark.parametrize(
    ("path", "status", "ending", "level"),
    [
        (b"/blobs/https://host.test/disk", 206, Ending.WHOLE, "DEBUG"),
        (b"/v2/app/blobs/sha256:0", 206, Ending.WHOLE, "DEBUG"),
        (b"/blobs/https://host.test/disk", 206, Ending.BROKEN, "INFO"),
        (b"/blobs/https://host.test/disk", 502, Ending.WHOLE, "INFO"),
        (b"/blobs/https://host.test/disk", 200, Ending.WHOLE, "INFO"),
        (b"/v2/app/manifests/v1", 200, Ending.WHOLE, "INFO"),
    ],
)
def test_successful_ranged_reads_are_logged_only_for_debugging(
    caplog: pytest.LogCaptureFixture, path: bytes, status: int, ending: Ending, level: str
) -> None:
    with caplog.at_level(logging.DEBUG):
        log_request("GET", path, status, ending, 0.1, b"read-7")
    assert [(record.levelname, vars(record)["correlationid"]) for record in caplog.records] == [(level, "read-7")]


def test_warnings_about_a_failing_disk_are_shown_once_a_minute() -> None:
    def shown(logger: str) -> list[int]:
        repetitions = Repetitions()
        records = (logging.makeLogRecord({"name": logger, "msg": "chunk %d", "created": at}) for at in range(130))
        return [int(record.created) for record in records if repetitions.filter(record)]

    assert shown("app.fetching.fill") == [0, 60, 120]
    assert len(shown("peerd.request")) == 130
