"""Reads a time range of a host's systemd journal, and finds what it lacks. Runs on that host."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Generator
from contextlib import closing, suppress
from itertools import islice
from typing import Any, Final

Record = dict[str, Any]

SHUTDOWN_ID: Final = "98268866d1d54a499c4e98921d93bc40"
JOURNAL_STARTED_ID: Final = "f77379a8490b408bbe5f6940505a777b"
SUPPRESSED_ID: Final = "a596d6fe7bfa4994828e72309e95d61e"

_JOURNAL_STOPPED_ID: Final = "d93fb3c9c24d451a97cea615ce59c00b"
_FIELDS: Final = "MESSAGE,MESSAGE_ID,PRIORITY,UNIT,SYSLOG_IDENTIFIER,_SYSTEMD_UNIT,_PID,_TRANSPORT"
_MAX_RECORD_BYTES: Final = 2**20
_SHUTDOWN_RECORDS: Final = 1000
_PACKAGE_CHANGE: Final = re.compile(r"(\S+ \S+) (install|upgrade|remove) kessai:\S+ (\S+) (\S+)")


def read_records(*arguments: str) -> Generator[Record, None, None]:
    """Run `journalctl` with `arguments`, and yield its records. Raises `OSError`."""
    command = ["journalctl", "--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}"]
    with subprocess.Popen([*command, *arguments], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            while line := process.stdout.readline(_MAX_RECORD_BYTES):
                with suppress(ValueError):  # a piece of an oversized record
                    if isinstance(record := json.loads(line), dict):
                        yield record
            if process.wait():
                raise OSError(f"journalctl exited with status {process.returncode}")
        finally:
            process.kill()


def stamped_ms(record: Record) -> int:
    """Return the Unix time at which a record was written, by the clock of that time."""
    return int(record["__REALTIME_TIMESTAMP"]) // 1000


def read_first_record(*matches: str) -> Record | None:
    """Return the oldest record that has all `matches`; None if there is none."""
    with closing(read_records(*matches)) as records:
        return next(records, None)


def describe_boot(first: Record) -> tuple[str, str, int] | None:
    """Return a `Line`'s origin, text and `silent_ms` for the boot whose first record is given.

    Return None if the journal has nothing from before it.
    """
    with closing(read_records("--reverse", f"--cursor={first['__CURSOR']}")) as records:
        earlier = (each for each in records if each["_BOOT_ID"] != first["_BOOT_ID"])
        last = list(islice(earlier, _SHUTDOWN_RECORDS))
    if not last:
        return None
    for record in last:
        if record.get("MESSAGE_ID") == JOURNAL_STARTED_ID:
            break  # anything earlier is another boot, or a restart of journald
        if record.get("MESSAGE_ID") in (SHUTDOWN_ID, _JOURNAL_STOPPED_ID):
            return "boot", "the host booted after a shutdown", 0
    silent_ms = max(0, stamped_ms(first) - stamped_ms(last[0]))
    silent_s = silent_ms / 1000
    text = f"the host restarted without shutting down; its log ends {silent_s:.1f} s earlier"
    return "unclean-boot", text, silent_ms


def parse_package_change(line: str) -> tuple[int, str] | None:
    """Return the Unix time in ms and the text of a line of dpkg's log that changes Kessai."""
    if found := _PACKAGE_CHANGE.match(line):
        stamp, action, old, new = found.groups()
        text = {"install": f"installed {new}", "remove": f"removed {old}"}.get(action)
        with suppress(ValueError, OverflowError):
            at_s = time.mktime(time.strptime(stamp, "%Y-%m-%d %H:%M:%S"))
            return round(at_s * 1000), f"dpkg {text or f'replaced {old} with {new}'}"
    return None
