"""What happens for every chunk or read must not fill the log."""

import logging

from app.observability.logs import Repetitions


def test_warnings_about_a_failing_disk_are_shown_once_a_minute() -> None:
    def shown(logger: str) -> list[int]:
        repetitions = Repetitions()
        records = (logging.makeLogRecord({"name": logger, "msg": "chunk %d", "created": at}) for at in range(130))
        return [int(record.created) for record in records if repetitions.filter(record)]

    assert shown("app.fetching.fill") == [0, 60, 120]
    assert len(shown("peerd.request")) == 130
