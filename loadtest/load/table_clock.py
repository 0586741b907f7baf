"""The times of day that the moments of a load stand for, if it follows a day or a rate table."""

import math
from dataclasses import dataclass
from typing import Final

from loadtest.load.schedule import DAY_S, Profile

_TICK_STEPS_S: Final = (1, 5, 15, 30, 60, 300, 900, 1800, 3600, 7200, 14_400, 21_600, 43_200)
_MAX_TICKS: Final = 6  # what fits on a phone


@dataclass(frozen=True, slots=True)
class TableClock:
    """A clock that shows `start_s` since midnight as the load begins, and runs at `speed`."""

    start_s: float
    speed: float

    @classmethod
    def of(cls, profile: Profile) -> TableClock | None:
        """Return a profile's clock; None if it has only elapsed times."""
        if profile.clock_s is None:
            return None
        start_s, end_s = profile.clock_s
        return cls(start_s, (end_s - start_s) / profile.duration_s)

    def label(self, at_s: float) -> str:
        """Return the time at `at_s` into the load, such as "12:00", or "+1d 12:00" a day later."""
        days, rest_s = divmod(round(self.start_s + at_s * self.speed), DAY_S)
        if (days, rest_s) == (1, 0):
            return "24:00"
        minutes, seconds = divmod(rest_s, 60)
        time = f"{minutes // 60:02}:{minutes % 60:02}" + (f":{seconds:02}" if seconds else "")
        return f"+{days}d {time}" if days else time

    def list_ticks(self, length_s: float) -> list[tuple[float, str]]:
        """Return the round times within a load, each as its seconds into the load and its label."""
        span_s = length_s * self.speed
        least_s = span_s / (_MAX_TICKS + 0.5)
        whole_days_s = DAY_S * math.ceil(least_s / DAY_S)
        step_s = next((step_s for step_s in _TICK_STEPS_S if step_s >= least_s), whole_days_s)
        first_s = step_s * math.ceil(self.start_s / step_s)
        ticks_s = range(first_s, math.floor(self.start_s + span_s) + 1, step_s)
        positions_s = ((tick_s - self.start_s) / self.speed for tick_s in ticks_s)
        return [(at_s, self.label(at_s)) for at_s in positions_s]
