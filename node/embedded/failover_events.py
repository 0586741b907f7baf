"""Summarises an unplanned leader change as one event: old leader, cause and duration."""

from collections.abc import Callable
from typing import Final

from node.replication.interface import Event

_UNPLANNED_CAUSES: Final = {
    "refused": "connection lost",
    "silent": "heartbeat timeout",
    "no leader": "leader key expired or was removed",
}


class FailoverReporter:
    """Passes a replica's events to `emit`, and adds a `failover` event when it has taken over."""

    def __init__(
        self, node: str, emit: Callable[[Event], None], monotonic_ms: Callable[[], float]
    ) -> None:
        self._node = node
        self._emit = emit
        self._monotonic_ms = monotonic_ms
        self._previous = ""
        self._cause = ""
        self._last_contact_ms = 0.0

    def __call__(self, event: Event) -> None:
        """Emit `event`, and add a failover event when an unplanned leader change completes."""
        self._emit(event)
        if event.kind == "campaign":
            self._previous = str(event.facts["previous"])
            self._cause = _UNPLANNED_CAUSES.get(str(event.facts["cause"]), "")
            self._last_contact_ms = self._monotonic_ms() - int(event.facts["silent_ms"])
        elif event.kind == "serving" and self._cause and self._previous not in ("", self._node):
            previous, cause = self._previous, self._cause
            took_ms = round(self._monotonic_ms() - self._last_contact_ms)
            detail = f"{previous} to {self._node}: {cause}; serving {took_ms} ms after last contact"
            self._emit(
                Event(
                    "failover", detail, {"previous": previous, "cause": cause, "took_ms": took_ms}
                )
            )
