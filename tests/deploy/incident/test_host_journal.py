"""What the host's reader finds in a journal, and which gaps it names."""

import json
import time
from collections import defaultdict

import pytest

from deploy.incident import host_journal, host_reader
from deploy.incident.host_journal import JOURNAL_STARTED_ID, SHUTDOWN_ID, SUPPRESSED_ID

T0 = 1_790_000_000
UNIT = "kessai-node@a1.service"


def record(at_s, message="", boot="one", **fields):
    stamp = {"__REALTIME_TIMESTAMP": (T0 + at_s) * 10**6, "_BOOT_ID": boot}
    return {**stamp, "MESSAGE": message, **(fields or {"_SYSTEMD_UNIT": UNIT})}


@pytest.fixture
def read(monkeypatch, capsys):
    """Reads ten minutes of a journal with these records. Returns the lines and the gaps."""

    def read(*records):
        def journalctl(*arguments):
            assert not any(each.startswith("--until") for each in arguments)
            found = [each | {"__CURSOR": number} for number, each in enumerate(records)]
            for name, _, value in (each.partition("=") for each in arguments):
                if name == "_BOOT_ID":
                    found = [each for each in found if each[name] == value]
                elif name == "--cursor":
                    found = found[int(value) :: -1]
            yield from found

        for module in (host_journal, host_reader):
            monkeypatch.setattr(module, "read_records", journalctl)
        monkeypatch.setattr(host_reader, "_output_of", lambda *_: "")
        logs = defaultdict(lambda: host_reader.LogBuffer(10**5, ()))
        span = (1000 * T0, 1000 * (T0 + 600), logs)
        host_reader._read_boots(host_reader._read_system_log([UNIT], *span), *span)
        gaps = [json.loads(line)["what"] for line in capsys.readouterr().out.splitlines()]
        return [line.text for log in logs.values() for line in log.lines() if line.text], gaps

    return read


def test_line_from_a_clock_that_is_ahead_does_not_hide_later_ones(read):
    assert read(record(-1), record(9 * 3600, "wrong"), record(30, "failover")) == (["failover"], [])


def test_kernel_notice_is_kept_only_if_it_is_about_a_link(read):
    lines = [("eth0 NIC Link is Down", 6), ("usb 1-1: new device", 6), ("I/O error", 3)]
    kernel = [record(9, text, _TRANSPORT="kernel", PRIORITY=level) for text, level in lines]
    assert read(record(-1), *kernel)[0] == ["eth0 NIC Link is Down", "I/O error"]


@pytest.mark.parametrize(
    ("line_s", "notice_s", "unit", "is_gap"),
    [
        (10, 30, UNIT, True),
        (590, 900, UNIT, True),
        (700, 900, UNIT, False),
        (-50, -20, UNIT, False),
        (10, 30, "ssh.service", False),
    ],
)
def test_rate_limit_is_a_gap_if_it_may_have_hit_the_range(read, line_s, notice_s, unit, is_gap):
    notice = record(notice_s, f"Suppressed 4711 messages from {unit}", MESSAGE_ID=SUPPRESSED_ID)
    _, gaps = read(record(-99), record(line_s), notice)
    assert gaps == (["some lines of the log of a1"] if is_gap else [])


def test_journal_that_starts_late_or_is_empty_is_a_gap(read):
    assert read(record(45, "first")) == (["first"], ["the first 45 s of the range"])
    assert read() == ([], ["logs"])


def test_boot_says_whether_the_host_shut_down_before_it(read):
    lines, _ = read(
        record(-1),
        record(10, MESSAGE_ID=SHUTDOWN_ID),
        record(20, boot="two", MESSAGE_ID=JOURNAL_STARTED_ID),
        record(30, boot="two"),
        record(75, boot="three", MESSAGE_ID=JOURNAL_STARTED_ID),
    )
    assert lines == [
        "the host booted after a shutdown",
        "the host restarted without shutting down; its log ends 45.0 s earlier",
    ]


def test_package_change_has_both_versions():
    line = "2026-12-26 09:00:00 upgrade kessai:amd64 1.0+a 1.0+b"
    at_ms = 1000 * time.mktime((2026, 12, 26, 9, 0, 0, 0, 0, -1))
    assert host_journal.parse_package_change(line) == (at_ms, "dpkg replaced 1.0+a with 1.0+b")
    for other in (line.replace("kessai", "vim"), line.replace("12-26", "13-40"), line[:30], ""):
        assert host_journal.parse_package_change(other) is None
