"""Conditions of the database that need an operator, but do not stop the node from serving."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.runtime.clocks import steady_ms

DAMAGED: Final = "database-damaged"
ROLLED_BACK: Final = "database-rolled-back"
CHECKSUMS_OFF: Final = "database-checksums-off"
STANDBY_UNSAFE: Final = "database-standby-unsafe"
GRANT_MISSING: Final = "database-grant-missing"
SERVER_WARNING: Final = "database-warning"

DURATION_S: Final = {DAMAGED: 3600, ROLLED_BACK: 86_400, SERVER_WARNING: 300}
"""How long an alarm outlasts its last occurrence. The others last until they are cleared."""

_EVENTS_PER_ALARM: Final = 8


@dataclass(slots=True)
class _Alarm:
    message: str = ""
    until_ms: float = inf
    recorded: set[str] = field(default_factory=set)


class Alarms:
    """A node's active alarms, each with its latest message. The first few become events."""

    def __init__(self, record: Callable[[str, str], None] = lambda kind, detail: None) -> None:
        self._record = record
        self._alarms: dict[str, _Alarm] = {}

    def report(self, code: str, message: str) -> None:
        """Raise or prolong an alarm. An empty message clears it."""
        alarm = self._alarms.pop(code, None)
        if not message:
            return
        if alarm is None or alarm.until_ms <= steady_ms():
            alarm = _Alarm()
        self._alarms[code] = alarm
        alarm.message, alarm.until_ms = message, steady_ms() + 1000 * DURATION_S.get(code, inf)
        if message not in alarm.recorded and len(alarm.recorded) < _EVENTS_PER_ALARM:
            alarm.recorded.add(message)
            self.log(message)

    def log(self, message: str) -> None:
        """Write a one-off alarm to the event log, without adding it to the active alarms."""
        self._record("alarm", message)

    def active(self) -> Iterator[tuple[str, str]]:
        """The code and message of each alarm."""
        for code, alarm in self._alarms.items():
            if alarm.until_ms > steady_ms():
                yield code, alarm.message
