"""Event logs and process logs stay readable after a crash in the middle of a write."""

import io

from coordinator.runtime.structured_log import StructuredLog
from loadtest.evidence import events


def test_an_event_log_continues_after_a_torn_line(tmp_path):
    path = tmp_path / "events.ndjson"
    events.EventLog(path).note("before")
    path.write_bytes((path.read_bytes() * 2)[:-5])
    events.EventLog(path).note("after")
    assert [each.what for each in events.read(path)] == ["before", "after"]


def test_process_log_parser_reads_an_event_appended_to_a_partly_written_line():
    log = io.BytesIO()
    StructuredLog("node", "a1", log).write("started", "起動")
    line = log.getvalue()
    for size in range(len(line)):
        assert [each.event for each in events.parse_process_log(line[:size] + line)] == ["started"]
