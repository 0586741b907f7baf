"""Reads one host over a single SSH session, within the collection's time and size limits."""

import inspect
import json
import os
import re
import select
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, Any, Final

from deploy.clusters import ClusterError
from deploy.hosts.agent.system import BIN
from deploy.hosts.probes import measure_clock
from deploy.hosts.ssh import Ssh, error_for_failed_command
from deploy.incident import host_journal, host_reader, known_secrets, log_buffer
from deploy.incident.log_buffer import Line
from deploy.incident.log_lines import KEY_EVENTS, parse_line
from deploy.incident.model import Clock, Collected, Gap, Request
from deploy.incident.process_files import add_file, add_omission
from deploy.topology import Host

# The sources arrive on standard input, because sudo would copy arguments to the system log.
LOADER: Final = """\
import json, sys, types
for name, source in json.loads(sys.stdin.readline()):
    module = sys.modules[name] = types.ModuleType(name)
    exec(source, module.__dict__)
module.main()
"""
_MODULES: Final = (known_secrets, log_buffer, host_journal, host_reader)
_CLOCK_SAMPLES: Final = 12
_READ_SHARE: Final = 0.6  # of the remaining time; the rest is for sending what was read
_POLL_S: Final = 0.1
_MAX_RECORD_BYTES: Final = 8 * host_reader.MAX_FILE_BYTES
_PROCESS_NAME: Final = re.compile(r"[a-z][a-z0-9-]*")


def read_host(ssh: Ssh, cluster: str, host: Host, request: Request, collected: Collected) -> None:
    """Adds a host's clock offset, settings, versions and logs to `collected`.

    Raises `ClusterError`. What arrived before the error stays in `collected`.
    """
    command = ssh.command(host, [str(BIN / "python"), "-I", "-c", LOADER], root=True)
    with tempfile.TemporaryFile() as errors:
        session = _Session(command, host, request, errors)
        try:
            session.send(json.dumps([(m.__name__, inspect.getsource(m)) for m in _MODULES]))
            clock = Clock(*measure_clock(session.read_clock_s, _CLOCK_SAMPLES))
            collected.clocks[host.name] = clock
            wanted = {
                "cluster": cluster,
                "since_ms": request.since_ms + clock.offset_ms,
                "until_ms": request.until_ms + clock.offset_ms,
                "bytes_per_log": request.bytes_per_log,
                "key_events": KEY_EVENTS,
                "timeout_s": max(_POLL_S, _READ_SHARE * request.remaining_s),
            }
            session.send(json.dumps(wanted))
            while (record := session.receive())["record"] != "end":
                _add_record(collected, host.name, record)
        except (KeyError, TypeError, ValueError) as problem:
            raise ClusterError(f"unexpected response: {problem!r}") from problem
        finally:
            session.close()


def _add_record(collected: Collected, host: str, record: dict[str, Any]) -> None:
    """Stores one message from a remote host, such as a log line or a file, in `collected`.

    Raises `ValueError` or `KeyError` for a bad one.
    """
    process = record.get("process", host_reader.SYSTEM)
    if not _PROCESS_NAME.fullmatch(process):  # it becomes a path in the archive
        raise ValueError("an invalid process name")
    match record["record"]:
        case "line":
            offset_ms = collected.clocks[host].offset_ms
            collected.entries.append(parse_line(Line(*record["line"]), host, process, offset_ms))
        case "file":
            add_file(collected, host, process, record["name"], record["text"], record["changed_ms"])
        case "facts":
            collected.facts[host] = record["facts"]
        case "omitted":
            add_omission(collected, host, process, record["count"])
        case "gap":
            collected.gaps.append(Gap(host, record["what"], record["why"]))


class _Session:
    """A running `host_reader`. No call blocks past the request's deadline."""

    def __init__(
        self, command: Sequence[str], host: Host, request: Request, errors: IO[bytes]
    ) -> None:
        self._host, self._request, self._errors = host, request, errors
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, bufsize=0
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._input, self._output = self._process.stdin, self._process.stdout
        os.set_blocking(self._input.fileno(), False)
        self._buffer = bytearray()
        # JSON escapes take up to six bytes per byte, and former processes have logs too.
        logs = 2 * len(host.processes) + 2
        self._bytes_left = logs * (6 * request.bytes_per_log + _MAX_RECORD_BYTES)

    def send(self, line: str) -> None:
        """Writes one line to the stdin of the log collection script on the remote host.

        If the session has ended, `receive` reports why.
        """
        rest = f"{line}\n".encode()
        with suppress(BrokenPipeError):
            while rest:
                self._check_deadline()
                if select.select([], [self._input], [], _POLL_S)[1]:
                    rest = rest[self._input.write(rest) or 0 :]

    def read_clock_s(self) -> float:
        """Asks the remote host for its current time over SSH, and returns it in Unix seconds."""
        self.send("clock")
        return float(self.receive()["time_s"])

    def receive(self) -> dict[str, Any]:
        """Returns the next JSON message from the remote host, skipping any other SSH output."""
        while True:
            while (end := self._buffer.find(b"\n")) < 0:
                self._read_more()
            line = self._buffer[:end]
            del self._buffer[: end + 1]
            if (start := line.find(b'{"record":')) >= 0:
                return dict(json.loads(line[start:]))

    def close(self) -> None:
        """Ends the SSH client. The reader exits at its next write, or at its own time limit."""
        self._process.kill()
        self._process.wait()
        self._input.close()
        self._output.close()

    def _read_more(self) -> None:
        """Reads the next chunk of SSH output into the buffer, if one arrives shortly.

        Raises `ClusterError` at the end of the output, or at the time or size limit.
        """
        self._check_deadline()
        if not select.select([self._output], [], [], _POLL_S)[0]:
            return
        chunk = self._output.read(2**16)
        if not chunk:
            raise self._describe_failure()
        self._buffer += chunk
        self._bytes_left -= len(chunk)
        if self._bytes_left < 0 or len(self._buffer) > _MAX_RECORD_BYTES:
            raise ClusterError("it sent more than the size limit allows")

    def _check_deadline(self) -> None:
        """Raises `ClusterError` if log collection has timed out or was cancelled."""
        if not self._request.remaining_s:
            raise ClusterError("no complete response before --timeout")

    def _describe_failure(self) -> ClusterError:
        """Builds the error for a session that ended early, from its exit status and messages."""
        while self._process.poll() is None:
            self._check_deadline()
            self._request.cancelled.wait(_POLL_S)
        self._errors.seek(max(0, self._errors.seek(0, os.SEEK_END) - 4096))
        text = self._errors.read().decode(errors="replace").strip()
        return error_for_failed_command(self._host, self._process.returncode, text)
