"""Keeps a bounded part of one process's log, on a host or on the operator's machine."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Collection
from typing import Final, NamedTuple

from deploy.incident.known_secrets import REDACTED

MAX_LINE_CHARACTERS: Final = 8000

_OVERHEAD_BYTES: Final = 200  # what an entry costs besides its text
_KEY_ORIGINS: Final = ("systemd", "boot", "unclean-boot", "shutdown", "package")
_EVENT: Final = re.compile(r'"event": ?"([\w-]+)"')
_KEY_BODY: Final = re.compile(r"[A-Za-z0-9+/=]+\s*")


class Line(NamedTuple):
    """A log line. `at_ms` is Unix time on its host's clock, and `origin` is what wrote it.

    `stamped_ms` is the time that the log has, which differs if the clock was set since.
    For an unclean boot, `silent_ms` is the time since the host's last line before it.
    """

    at_ms: int
    stamped_ms: int
    origin: str
    text: str
    silent_ms: int = 0


class _HeadAndTail:
    """The first and the last lines of a sequence, each within half of `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self.head: list[Line] = []
        self.tail: deque[Line] = deque()
        self.omitted = 0
        self._head_room = self._tail_room = max_bytes // 2

    def add(self, line: Line) -> None:
        """Stores a log line; when full, drops lines from the middle, keeping the first and last."""
        self._head_room -= _size(line)
        if self._head_room >= 0:
            self.head.append(line)
            return
        self.tail.append(line)
        self._tail_room -= _size(line)
        while self._tail_room < 0:
            self._tail_room += _size(self.tail.popleft())
            self.omitted += 1


def _size(line: Line) -> int:
    """Returns a log line's size in bytes, plus a fixed overhead per line."""
    return len(line.text.encode(errors="replace")) + _OVERHEAD_BYTES


class LogBuffer:
    """Holds at most `max_bytes` of a log. A flood of other lines cannot evict `key_events`."""

    def __init__(self, max_bytes: int, key_events: Collection[str]) -> None:
        self._key_events = key_events
        self._key_lines = _HeadAndTail(max_bytes // 4)
        self._other_lines = _HeadAndTail(max_bytes - max_bytes // 4)
        self._in_private_key = False

    def add(self, line: Line) -> None:
        """Adds the log's next line. Shortens a long one, and blanks the body of a private key."""
        text = line.text
        if self._in_private_key and _KEY_BODY.fullmatch(text):
            text = REDACTED
        elif "-----" in text:
            self._in_private_key = "PRIVATE KEY" in text and "BEGIN" in text.rpartition("END ")[2]
        if len(text) > MAX_LINE_CHARACTERS:
            # At a space, because the first half of a secret would not be recognised.
            text = text[:MAX_LINE_CHARACTERS].rpartition(" ")[0] + " [truncated]"
        event = _EVENT.search(text, 0, 300)
        is_key = line.origin in _KEY_ORIGINS or (event is not None and event[1] in self._key_events)
        (self._key_lines if is_key else self._other_lines).add(line._replace(text=text))

    @property
    def omitted(self) -> int:
        """The number of log lines dropped because the buffer was full."""
        return self._key_lines.omitted + self._other_lines.omitted

    def lines(self) -> list[Line]:
        """Returns the buffered log lines, oldest first."""
        parts = (self._key_lines, self._other_lines)
        kept = [line for part in parts for line in (*part.head, *part.tail)]
        return sorted(kept, key=lambda line: line.at_ms)
