import logging

import pytest

from app.observability.logs import silence_http_libraries


def test_libraries_log_nothing_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    silence_http_libraries()
    with caplog.at_level(logging.DEBUG):
        for name in ("httpcore.connection", "httpx", "urllib3.connection"):
            logging.getLogger(name).warning("https://a.example/?sig=SECRET")
    assert caplog.text == ""
