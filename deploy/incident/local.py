"""Reads the logs, settings and certificates of a local cluster from its state directory."""

import os
import platform
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import BinaryIO, Final

from coordinator.runtime.log_rotation import BACKUPS
from deploy.clusters import ClusterError
from deploy.incident.host_reader import CERTIFICATE_FILES, read_public_file
from deploy.incident.log_buffer import MAX_LINE_CHARACTERS, Line, LogBuffer
from deploy.incident.log_lines import KEY_EVENTS, parse_line, parse_time_ms
from deploy.incident.model import LOCAL_HOST, Clock, Collected, Entry, Gap, Kind, Request
from deploy.incident.process_files import add_file, add_omission
from deploy.local.folder import Folder
from deploy.local.program import Program
from deploy.topology import Topology

_MAX_LINE_BYTES: Final = 4 * MAX_LINE_CHARACTERS + 4
_NULS_BEFORE_LINE: Final = re.compile(rb'(?<!\0)\0++(?=\{"at_ms")')


def local_processes(topology: Topology) -> list[str]:
    """Returns the names of a local cluster's logs: its programs and database servers."""
    databases = [f"{each.name}.db" for each in topology.database_servers]
    return [*topology.programs, *databases]


def read_local(topology: Topology, root: Path, request: Request, collected: Collected) -> None:
    """Reads a local cluster's logs, config files and machine details into `collected`.

    Raises `ClusterError`.
    """
    if not (root / "log").is_dir() or Folder(root).is_compose_twin(topology):
        raise ClusterError("`kessai up` did not start this cluster here, and it has no [[hosts]]")
    collected.clocks[LOCAL_HOST] = Clock(0, 0)
    disk = shutil.disk_usage(root)
    collected.facts[LOCAL_HOST] = {
        "package": metadata.version("kessai"),
        "kernel": platform.release(),
        "load": os.getloadavg(),
        "disk": {"total_bytes": disk.total, "free_bytes": disk.free},
    }
    # etcd last: its logs are the longest, and matter least if time runs out.
    for name in reversed(local_processes(topology)):
        try:
            _add_files(topology, root, name, collected)
            _add_log(root, name, request, collected)
            _add_crash(root, name, collected)
        except OSError as problem:
            collected.gaps.append(Gap(LOCAL_HOST, f"the log or settings of {name}", str(problem)))


def _add_crash(root: Path, node: str, collected: Collected) -> None:
    """Adds a crash entry to the incident timeline if a node exited without logging a stop.

    The time is its last sign of life: a node touches a file every second.
    """
    program, alive = Program(node, root), Folder(root).data(node) / "alive"
    if program.running() or not alive.exists():
        return
    if '"stopped"' not in program.log_tail().rpartition("\n")[2]:
        at_ms = alive.stat().st_mtime_ns // 1_000_000
        message = "last sign of life; it exited without a clean stop"
        collected.entries.append(
            Entry(
                at_ms=at_ms,
                host=LOCAL_HOST,
                process=node,
                kind=Kind.FAULT,
                event="exited",
                message=message,
                origin="file",
                logged_ms=at_ms,
            )
        )


def _add_files(topology: Topology, root: Path, process: str, collected: Collected) -> None:
    """Adds a process's settings and certificates, where it has them."""
    paths = {"settings.json": Folder(root).settings(process)}
    if folder := topology.certificate(process):
        paths |= {name: Path(folder, name) for name in CERTIFICATE_FILES}
    for name, path in paths.items():
        with suppress(FileNotFoundError):
            add_file(collected, LOCAL_HOST, process, name, *read_public_file(path))


def _add_log(root: Path, process: str, request: Request, collected: Collected) -> None:
    """Reads a process's log files, and adds the lines in the time range to `collected`."""
    log = LogBuffer(request.bytes_per_log, KEY_EVENTS)
    rotated = re.compile(rf"{re.escape(process)}(\.log(\.\d+)?|-\d{{4}}-[\dT.-]+\.log)")
    paths = [path for path in (root / "log").iterdir() if rotated.fullmatch(path.name)]
    if not paths:
        raise FileNotFoundError(f"{root / 'log'} has no log of {process}")
    if len(paths) > BACKUPS and _find_start_ms(min(paths, key=os.path.getmtime)) > request.since_ms:
        why = "older files may have been deleted by log rotation"
        collected.gaps.append(Gap(LOCAL_HOST, f"the start of the log of {process}", why))
    try:
        for changed_s, path in sorted((path.stat().st_mtime, path) for path in paths):
            if changed_s * 1000 >= request.since_ms:
                for line in _read_lines(path, request):
                    log.add(line)
    finally:
        collected.entries += [parse_line(line, LOCAL_HOST, process) for line in log.lines()]
        if log.omitted:
            add_omission(collected, LOCAL_HOST, process, log.omitted)


def _find_start_ms(path: Path) -> int:
    """Returns the time of the first dated line in a log file; 0 if it has none."""
    with path.open("rb") as file:
        return next(filter(None, map(parse_time_ms, _split_lines(file))), 0)


def _read_lines(path: Path, request: Request) -> Iterator[Line]:
    """Yields each line of a log file that may have been written in a time range.

    A line without a time is from between its dated neighbours, or the file's last change. It gets
    the latest possible time if it ends the file, or if the previous line is older than the range.
    Raises `TimeoutError`.
    """
    changed_ms = path.stat().st_mtime_ns // 1_000_000
    since_ms, until_ms, previous_ms = request.since_ms, request.until_ms, 0
    with path.open("rb") as file, path.open("rb") as ahead:
        dated_ahead = filter(None, map(parse_time_ms, _split_lines(ahead)))
        next_ms = next(dated_ahead, None)
        for text in _split_lines(file):
            if not request.remaining_s:
                raise TimeoutError("not read completely before --timeout")
            if at_ms := parse_time_ms(text):
                previous_ms, next_ms = at_ms, next(dated_ahead, None)
                if since_ms <= at_ms <= until_ms:
                    yield Line(at_ms, at_ms, "process", text)
                continue
            latest_ms = max(previous_ms, next_ms or changed_ms)
            if previous_ms <= until_ms and latest_ms >= since_ms:
                follows_previous = next_ms is not None and previous_ms >= since_ms
                at_ms = previous_ms if follows_previous else min(latest_ms, until_ms)
                yield Line(at_ms, at_ms, "undated", text)


def _split_lines(file: BinaryIO) -> Iterator[str]:
    """Yields the start of each line, without the NUL bytes that a power loss leaves before one."""
    is_continued = False
    while piece := file.readline(_MAX_LINE_BYTES):
        if b"\0" in piece and not piece.endswith((b"\n", b"\0")):
            piece += file.readline(_MAX_LINE_BYTES)  # the line after the NUL bytes, in full
        parts = _NULS_BEFORE_LINE.split(piece)
        for part in parts[1:] if is_continued else parts:
            if text := part.strip(b"\0").decode(errors="replace").rstrip("\r\n"):
                yield text
        is_continued = not piece.endswith(b"\n") and bool(parts[-1].strip(b"\0"))
