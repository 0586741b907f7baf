"""Structured logging to stderr, one JSON object per line."""

import contextlib
import io
import os
import sys
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.clocks import wall_ms
from coordinator.runtime.log_rotation import LOG_FILE, rotate_stderr
from kessai_wire.values import JST

DETAIL_CHARACTERS: Final = 2000
"""Messages are truncated to this length because they may contain untrusted input."""

NO_FACTS: Final[Mapping[str, int | str]] = {}


class StructuredLog:
    """A non-blocking JSON logger that adds the process name and time to each event.

    Lines that cannot be written are dropped, and the next successful write reports how many.
    """

    def __init__(self, role: str, name: str, out: io.RawIOBase | None = None) -> None:
        """Create a JSON-lines log for a "node" or "coordinator" `role` on unbuffered `out`."""
        self._writer = {role: name}
        self._log_file = os.environ.get(LOG_FILE) if out is None else None
        if out is None:
            out = io.FileIO(2, "w", closefd=False)
            # A stalled pipe reader must not block us. A terminal is shared, so it stays blocking.
            os.set_blocking(2, out.isatty())
        self._out = out
        self._encode = msgspec.json.Encoder().encode
        self._dropped = 0
        self._torn = False

    def write(self, kind: str, detail: str, facts: Mapping[str, int | str] = NO_FACTS) -> None:
        """Log an event: a fixed `kind`, a human-readable `detail` and machine-readable `facts`."""
        if self._log_file:
            rotate_stderr(Path(self._log_file))
        if self._dropped and self._write_line("dropped", f"{self._dropped} events before this one"):
            self._dropped = 0
        if self._dropped or not self._write_line(kind, detail, facts):
            self._dropped += 1

    def _write_line(
        self, kind: str, detail: str, facts: Mapping[str, int | str] = NO_FACTS
    ) -> bool:
        """Write one JSON line; return False if it was not written completely."""
        fields: dict[str, object] = {"event": kind, "detail": detail[:DETAIL_CHARACTERS]}
        if facts:
            fields["facts"] = facts
        try:
            at_ms = wall_ms()
            time = datetime.fromtimestamp(at_ms / 1000, JST).isoformat(timespec="milliseconds")
            rest = self._encode({"at_ms": at_ms, "time": time, **self._writer, **fields}) + b"\n"
            if self._torn:
                rest = b"\n" + rest
            while rest:
                written = self._out.write(rest)
                if not written:
                    return False
                self._torn = True
                rest = rest[written:]
        except OSError, ValueError:
            return False
        self._torn = False
        return True


def print_error(description: str) -> None:
    """Print to stderr, ignoring write errors."""
    with contextlib.suppress(OSError, ValueError):
        print(description, file=sys.stderr, flush=True)
