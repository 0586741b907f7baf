"""Reads a host's versions, settings and system log for an incident. Runs there, as root.

It changes nothing. On standard input it gets `clock` lines, which it answers with its time, and
then one JSON request. It prints one JSON record per line, with the host's own secrets removed.
"""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final

from deploy.incident.host_journal import (
    JOURNAL_STARTED_ID,
    SHUTDOWN_ID,
    SUPPRESSED_ID,
    describe_boot,
    parse_package_change,
    read_first_record,
    read_records,
    stamped_ms,
)
from deploy.incident.known_secrets import KnownSecrets, secrets_in_file
from deploy.incident.log_buffer import Line, LogBuffer

CONFIG = Path("/etc/kessai")
SYSTEM: Final = "system"
"""The process name of the lines about a host as a whole."""

SETTINGS_FILES: Final = ("settings.json", "etcd.env", ".command")
CERTIFICATE_FILES: Final = ("certificate.pem", "cluster-ca.pem", "shops-ca.pem")
MAX_FILE_BYTES: Final = 2**18

_SECRET_FILES: Final = ("*/environment", "*/.environment", "*/*/passfile", "*/etcd/password_file")
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_UNIT: Final = re.compile(r"kessai-[a-z]+@([a-z][a-z0-9-]*)\.service")
_HOST_MESSAGES: Final = {  # by systemd's MESSAGE_ID
    "b07a249cd024414a82dd00cd181378ff": "boot",
    SHUTDOWN_ID: "shutdown",
    JOURNAL_STARTED_ID: "journald",
    SUPPRESSED_ID: "journald",
}
_PACKAGE_LOGS = (Path("/var/log/dpkg.log.1"), Path("/var/log/dpkg.log"))
_KERNEL_WARNING: Final = 4
_LINK_CHANGE: Final = re.compile(r"\blink\b.*\b(?:up|down|ready)\b|\bcarrier\b", re.IGNORECASE)
_CLOCK_STEP_MS: Final = 500
_STEP_MARGIN_S: Final = 3600  # lines stamped by a clock that was this wrong are still found


class _OutOfTime(Exception):
    """The request's time limit has passed."""


def main() -> None:
    """Reads a request from stdin, and prints this host's logs and config as JSON lines.

    Before that, it answers each "clock" line with the host's time.
    """
    while (line := sys.stdin.readline()) == "clock\n":
        _send("clock", time_s=time.time())
    request = json.loads(line)
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"reading {CONFIG} timed out"))
    signal.alarm(math.ceil(request["timeout_s"]))
    manifest = json.loads((CONFIG / "host.json").read_text())
    if manifest["cluster"] != request["cluster"]:
        sys.exit(f"this host belongs to cluster {manifest['cluster']}, not {request['cluster']}")
    paths = (path for pattern in _SECRET_FILES for path in CONFIG.glob(pattern))
    known = KnownSecrets(value for path in paths for value in secrets_in_file(path))
    logs: dict[str, LogBuffer] = defaultdict(
        lambda: LogBuffer(request["bytes_per_log"], request["key_events"])
    )
    since_ms, until_ms = request["since_ms"], request["until_ms"]
    signal.signal(signal.SIGALRM, _raise_out_of_time)
    try:
        for name in manifest["kinds"]:
            _send_files(name, known)
        units = [f"kessai-{kind}@{name}.service" for name, kind in manifest["kinds"].items()]
        try:
            _read_package_log(since_ms, until_ms, logs)
            boots = _read_system_log(units, since_ms, until_ms, logs)
            _read_boots(boots, since_ms, until_ms, logs)
        except OSError as problem:
            _send("gap", what="logs", why=str(problem))
        _send("facts", facts=_read_facts(units))
        signal.alarm(0)
    except _OutOfTime:
        _send("gap", what="some logs or versions", why="the host did not read them in time")
    for name, log in logs.items():
        for each in log.lines():
            _send("line", process=name, line=each._replace(text=known.redact(each.text)))
        if log.omitted:
            _send("omitted", process=name, count=log.omitted)
    _send("end")


def _raise_out_of_time(number: int, frame: FrameType | None) -> None:
    """Signal handler that aborts log collection by raising `_OutOfTime`."""
    raise _OutOfTime


def _send(record: str, **fields: object) -> None:
    """Prints one JSON line to stdout, which the incident collector reads over SSH."""
    print(json.dumps({"record": record, **fields}), flush=record != "line")


def _send_files(process: str, known: KnownSecrets) -> None:
    """Prints a process's config files and public certificates as JSON lines, without secrets."""
    folder = CONFIG / process
    paths = [folder / name for name in SETTINGS_FILES]
    paths += [path for name in CERTIFICATE_FILES for path in folder.glob(f"certificates/**/{name}")]
    for path in filter(Path.is_file, paths):
        text, changed_ms = read_public_file(path)
        text = text if path.name in CERTIFICATE_FILES else known.redact(text)
        name = str(path.relative_to(folder))
        _send("file", process=process, name=name, text=text, changed_ms=changed_ms)


def read_public_file(path: Path) -> tuple[str, int]:
    """Returns a settings file's text, or a PEM file's certificates without its key.

    Also returns the time of its last change, in Unix milliseconds. Raises `OSError`.
    """
    with path.open("rb") as file:
        text = file.read(MAX_FILE_BYTES).decode(errors="replace")
    if path.name in CERTIFICATE_FILES:
        text = "\n".join(_CERTIFICATE.findall(text))
    return text, path.stat().st_mtime_ns // 1_000_000


def _read_facts(units: list[str]) -> dict[str, Any]:
    """Reads the package version, kernel, load, free space and the state of each unit."""
    facts: dict[str, Any] = {
        "package": _output_of("dpkg-query", "--show", "--showformat=${Version}", "kessai"),
        "kernel": os.uname().release,
        "load": os.getloadavg(),
        "units": {},
    }
    with suppress(OSError):
        disk = shutil.disk_usage("/var/lib/kessai")
        facts["disk"] = {"total_bytes": disk.total, "free_bytes": disk.free}
    for unit in units:
        shown = _output_of("systemctl", "show", "-pActiveState,SubState,NRestarts", unit)
        facts["units"][unit] = dict(line.split("=", 1) for line in shown.splitlines())
    return facts


def _output_of(*command: str) -> str:
    """Runs a program and returns its output, which is empty if it is missing."""
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except OSError:
        return ""


def _read_package_log(since_ms: int, until_ms: int, logs: dict[str, LogBuffer]) -> None:
    """Adds a line with the versions for each change of Kessai's package in a time range."""
    for path in _PACKAGE_LOGS:
        with suppress(OSError), path.open(errors="replace") as file:
            for at_ms, text in filter(None, map(parse_package_change, file)):
                if since_ms <= at_ms <= until_ms:
                    logs[SYSTEM].add(Line(at_ms, at_ms, "package", text))


def _read_system_log(
    units: list[str], since_ms: int, until_ms: int, logs: dict[str, LogBuffer]
) -> set[str]:
    """Reads the journald messages in a time range into `logs`, one buffer per process.

    A line of the current boot is placed by the monotonic clock, so that setting the wall clock
    since does not move it. Returns the ids of the boots that have a line in the range.
    """
    clock, last_step_ms = _BootClock(), 0.0
    boots: set[str] = set()
    last_line_ms: dict[str, int] = {}
    for record in _run_journalctl(units, since_ms // 1000, until_ms // 1000):
        at_ms = logged_ms = stamped_ms(record)
        if (placed_ms := clock.place_ms(record)) is not None:
            step_ms = placed_ms - logged_ms
            step_ms = step_ms if abs(step_ms) >= _CLOCK_STEP_MS else 0.0
            at_ms += round(step_ms)
            moved_ms, last_step_ms = last_step_ms - step_ms, step_ms
            # The first line only shows how the clock differed then, not that it was set.
            if abs(moved_ms) >= _CLOCK_STEP_MS and boots and since_ms <= at_ms <= until_ms:
                text = f"the host's clock was set by {moved_ms / 1000:+.1f} s before this time"
                logs[SYSTEM].add(Line(at_ms, logged_ms, "clock", text))
        (process, origin), message = _attribute(record), _message_of(record)
        last_line_ms[process] = at_ms
        # journald reports dropped lines only when their unit logs again, perhaps after the range.
        if record.get("MESSAGE_ID") == SUPPRESSED_ID and at_ms >= since_ms:
            unit = _UNIT.search(message)
            if unit and last_line_ms.get(unit[1], since_ms) <= until_ms:
                why = f"journald's rate limit dropped them: {message}"
                _send("gap", what=f"some lines of the log of {unit[1]}", why=why)
        if since_ms <= at_ms <= until_ms:
            boots.add(str(record.get("_BOOT_ID")))
            logs[process].add(Line(at_ms, logged_ms, origin, message))
    return boots


def _read_boots(
    boots: Iterable[str], since_ms: int, until_ms: int, logs: dict[str, LogBuffer]
) -> None:
    """Adds a line for each of `boots` that began in a time range, and says how the last one ended.

    Reports a gap if the journal does not reach back to the start of the range.
    """
    oldest, clock = read_first_record(), _BootClock()
    if oldest is None:
        _send("gap", what="logs", why="the journal is empty")
    elif (late_ms := (clock.place_ms(oldest) or stamped_ms(oldest)) - since_ms) > 0:
        why = "the journal starts later: it was rotated, or lost in a reboot, or the host is new"
        _send("gap", what=f"the first {math.ceil(late_ms / 1000)} s of the range", why=why)
    for first in filter(None, (read_first_record(f"_BOOT_ID={each}") for each in boots)):
        at_ms = round(clock.place_ms(first) or stamped_ms(first))
        if since_ms <= at_ms <= until_ms and (described := describe_boot(first)):
            logs[SYSTEM].add(Line(at_ms, stamped_ms(first), *described))


class _BootClock:
    """Places the journal's records of the current boot by their monotonic time."""

    def __init__(self) -> None:
        self._boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip().replace("-", "")
        self._booted_ms = (time.time() - time.monotonic()) * 1000

    def place_ms(self, record: dict[str, Any]) -> float | None:
        """Returns a record's Unix time on today's clock; None if it is from an earlier boot."""
        if record.get("_BOOT_ID") != self._boot:
            return None
        return self._booted_ms + int(record["__MONOTONIC_TIMESTAMP"]) / 1000


def _run_journalctl(units: list[str], since_s: int, until_s: int) -> Iterator[dict[str, Any]]:
    """Runs `journalctl`, and yields its Kessai, boot and kernel messages around a time range."""
    former = _output_of("journalctl", "--quiet", "--field=_SYSTEMD_UNIT").split()
    units = sorted({*units, *filter(_UNIT.fullmatch, former)})
    alternatives = [
        ["SYSLOG_IDENTIFIER=kessai.fault", "_UID=0"],
        ["_TRANSPORT=kernel"],
        ["_UID=0", *(f"MESSAGE_ID={each}" for each in _HOST_MESSAGES)],
        *([f"_SYSTEMD_UNIT={unit}"] for unit in units),
        *(["_PID=1", f"UNIT={unit}"] for unit in units),
    ]
    matches = [word for each in alternatives for word in ("+", *each)][1:]
    since, clock = f"--since=@{max(0, since_s - _STEP_MARGIN_S)}", _BootClock()
    # Not --until, with which one line from a clock that was ahead would end the output.
    with closing(read_records(since, *matches)) as records:
        for record in records:
            if (clock.place_ms(record) or 0) > 1000 * (until_s + _STEP_MARGIN_S):
                return
            is_kernel_notice = (
                record.get("_TRANSPORT") == "kernel"
                and int(record.get("PRIORITY", 0)) > _KERNEL_WARNING
            )
            if not is_kernel_notice or _LINK_CHANGE.search(_message_of(record)):
                yield record


def _attribute(record: dict[str, Any]) -> tuple[str, str]:
    """Returns a journald message's process name and its origin, such as "systemd" or "kernel"."""
    if unit := _UNIT.fullmatch(str(record.get("_SYSTEMD_UNIT"))):
        return unit[1], "process"
    if unit := _UNIT.fullmatch(str(record.get("UNIT"))):
        return unit[1], "systemd"
    if record.get("SYSLOG_IDENTIFIER") == "kessai.fault":
        return SYSTEM, "drill"
    return SYSTEM, _HOST_MESSAGES.get(str(record.get("MESSAGE_ID")), "kernel")


def _message_of(record: dict[str, Any]) -> str:
    """Returns a record's text. journalctl prints one that is not plain UTF-8 as a list of bytes."""
    message = record.get("MESSAGE") or ""
    with suppress(TypeError, ValueError):
        return bytes(message).decode(errors="replace") if isinstance(message, list) else message
    return str(message)
