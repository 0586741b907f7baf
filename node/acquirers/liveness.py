"""Decides when a connection gets an echo, and when its silence means a failure (Q7). No I/O.

If a connection's requests have had no response at all for 0.75 s, the node sends an echo every 0.5
s until one arrives.
"""

from typing import Final

TICK_S: Final = 0.25

PROBE_AFTER_S: Final = 0.75
"""How long requests go without any response before echoes probe the connection."""

PROBE_EVERY_S: Final = 0.5

SUSPECT_AFTER_S: Final = 1.5
"""The shortest silence that makes a connection suspect. It includes two unanswered probes."""

_PATIENCE_HALF_LIFE_S: Final = 120.0


class Liveness:
    """Measures how long a connection has left requests without any response.

    Time advances only by `tick`, so a pause of the process does not count as silence.
    """

    def __init__(self, echo_s: float, timeout_s: float) -> None:
        self.tick_s = min(TICK_S, echo_s)
        self._echo_s = echo_s
        self._limit_s = max(timeout_s, SUSPECT_AFTER_S) + self.tick_s
        self._since_echo_s = 0.0
        self._silence_s = 0.0
        self._survived_s = 0.0  # the longest recent silence that a response has ended
        self._awaits_response = False
        self._awaits_only_echoes = True

    @property
    def is_suspect(self) -> bool:
        """Whether the silence is well beyond what this connection has recovered from lately."""
        return self._silence_s >= max(SUSPECT_AFTER_S, 2 * self._survived_s)

    @property
    def is_dead(self) -> bool:
        """Whether nothing, including the probes, has been answered for the acquirer's timeout."""
        return self._silence_s >= self._limit_s

    def record_request(self) -> None:
        """Note that a payment, advice or reversal was sent."""
        self._awaits_response, self._awaits_only_echoes = True, False

    def record_response(self) -> None:
        """Note a response to any request, however late."""
        self._survived_s = max(self._survived_s, self._silence_s)
        self._silence_s = 0.0
        self._awaits_response, self._awaits_only_echoes = False, True

    def record_keep_alive(self) -> None:
        """Note a message that the acquirer sent by itself.

        That excuses unanswered echoes only, because it does not show that requests arrive.
        """
        if self._awaits_only_echoes:
            self.record_response()

    def tick(self) -> bool:
        """Advance by `tick_s`, and return whether the caller must send an echo now."""
        self._since_echo_s += self.tick_s
        self._survived_s *= 0.5 ** (self.tick_s / _PATIENCE_HALF_LIFE_S)
        if self._awaits_response:
            self._silence_s += self.tick_s
        needs_probe = self._silence_s >= PROBE_AFTER_S and self._since_echo_s >= PROBE_EVERY_S
        if not needs_probe and self._since_echo_s < self._echo_s:
            return False
        self._since_echo_s, self._awaits_response = 0.0, True
        return True
