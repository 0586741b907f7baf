"""The structured process log never blocks or raises, and reports dropped lines."""

import errno
import io
import json
import os
import subprocess
import sys
from datetime import datetime
from typing import Any

import pytest

from coordinator.runtime.structured_log import DETAIL_CHARACTERS, StructuredLog


class Disk(io.RawIOBase):
    """A file on a disk with `room` for so many bytes more."""

    def __init__(self, room: int = 1_000_000) -> None:
        self.room = room
        self.content = b""

    def write(self, data: Any) -> int:
        """Store as much of `data` as fits, or raise ENOSPC if the fake disk is full."""
        if not self.room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = bytes(data[: self.room])
        self.room -= len(written)
        self.content += written
        return len(written)

    def events(self) -> list[tuple[str, str]]:
        """Return the kind and detail of every complete log line on the fake disk."""
        lines = [line for line in self.content.splitlines() if line.endswith(b"}")]
        return [(line["event"], line["detail"]) for line in map(json.loads, lines)]


@pytest.mark.parametrize("room", [0, 30])
def test_log_lines_dropped_on_a_full_disk_are_counted_after_recovery(room: int) -> None:
    disk = Disk()
    log = StructuredLog("node", "a1", disk)
    log.write("started", "disk d1")
    disk.room = room
    log.write("halted", "the disk is full")
    log.write("follower", "a2 leads")
    disk.room = 1_000_000
    log.write("serving", "epoch 7")
    log.write("stopped", "")
    assert disk.events() == [
        ("started", "disk d1"),
        ("dropped", "2 events before this one"),
        ("serving", "epoch 7"),
        ("stopped", ""),
    ]


def test_unencodable_log_line_is_dropped_and_a_long_one_truncated() -> None:
    disk = Disk()
    log = StructuredLog("coordinator", "ca", disk)
    log.write("broken", os.fsdecode(b"\xff.json: no such file"))
    log.write("stopped", "x" * 1_000_000)
    assert disk.events() == [("dropped", "1 events before this one"), ("stopped", "x" * 2000)]
    assert DETAIL_CHARACTERS == 2000


def test_log_line_includes_machine_readable_facts() -> None:
    """Key-value details passed to the logger appear under `facts` in the JSON log line."""
    disk = Disk()
    StructuredLog("node", "a1", disk).write("serving", "epoch 7 from index 12", {"epoch": 7})
    (line,) = disk.content.splitlines()
    assert json.loads(line)["facts"] == {"epoch": 7}


def test_logging_does_not_block_if_the_stderr_pipe_is_full() -> None:
    """A process can log 10,000 lines and exit although nothing reads its stderr pipe.

    A hung log collector must not stop the nodes.
    """
    program = """
from coordinator.runtime.structured_log import StructuredLog
log = StructuredLog("node", "a1")
for number in range(10_000):
    log.write("alarm", f"number {number}")
"""
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(60) == 0
        finally:
            process.kill()
        assert process.stderr is not None
        assert process.stderr.readline().endswith(b'"number 0"}\n')


def test_log_line_has_a_timestamp_with_a_time_zone():
    disk = Disk()
    StructuredLog("node", "a1", disk).write("started", "")
    line = json.loads(disk.content)
    assert line["time"].endswith("+09:00")
    assert round(datetime.fromisoformat(line["time"]).timestamp() * 1000) == line["at_ms"]
