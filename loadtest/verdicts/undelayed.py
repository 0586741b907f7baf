"""Works out the history that a run would have had without its measured delay."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Final

from msgspec.structs import replace as changed

from loadtest.client.history import History, Result, ResultRecord, with_results
from loadtest.evidence.delay import Delay, measure_delays, name_source
from loadtest.evidence.metrics import Figures
from loadtest.evidence.payments import SLOW_MS
from loadtest.evidence.usage import Limit

_QUICK_MS: Final = 50.0
"""A cluster that responds this quickly is not the reason why terminals have a backlog."""

_LEAST_MS: Final = 0.01  # a latency of 0 would read as "no data"


class UndelayedRun:
    """A run in which each terminal sent on time, and each response came earlier by its delay.

    A request still waits for its terminal's previous one, so the backlog of an outage remains. With
    `spare_terminals`, it does not wait for one that the cluster answered quickly.

    What timed out or was never sent has no response to move. It counts as served if the terminal
    was more than `SLOW_MS` behind, and would not have been. `history` leaves out the `unsent`
    requests for which that holds. With `excuses_free_terminals`, it also leaves out those of a
    terminal that was not behind at all, because the generator never got to it.
    """

    def __init__(
        self,
        recorded: History,
        *,
        spare_terminals: bool = False,
        excuses_free_terminals: bool = False,
    ) -> None:
        self._recorded = recorded
        self.delay, self._delays = measure_delays(recorded)
        self._spare_terminals = spare_terminals
        self._machine_ms = self._generator_ms = 0.0
        self._was_only_delayed: dict[str, bool] = {}  # by terminal, at its latest request
        self._is_behind: dict[str, bool] = {}  # likewise, and without the delay
        self._free_at_ms: dict[str, tuple[float, float]] = {}  # likewise: recorded, and moved
        heard = recorded.scratch.sort(self._move_results(), ResultRecord, attrgetter("heard_ms"))
        unsent = tuple(e for e in recorded.unsent if not self._was_only_delayed.get(e.terminal))
        if excuses_free_terminals:
            unsent = tuple(each for each in unsent if self._is_behind.get(each.terminal))
        self.history = with_results(recorded, heard, unsent=unsent)
        self.unsent = sum(e.slots for e in recorded.unsent) - sum(e.slots for e in unsent)
        source = name_source(Delay(self._machine_ms, self._generator_ms), recorded.machine)
        self.source = Limit.TERMINALS if spare_terminals else source

    def measure(self, recorded: Figures, measure: Callable[[History], Figures]) -> Figures:
        """Return the figures without the delay, given those with it."""
        figures = measure(self.history)
        return replace(
            figures,
            longest_gap_ms=max(self._shorten_downtime_ms(recorded), figures.longest_gap_ms),
            payments_per_s=figures.payments_per_s * recorded.slots / max(1, figures.slots),
        )

    def _shorten_downtime_ms(self, recorded: Figures) -> float:
        """Return the longest downtime less its own delay, as moved responses may fall into it."""
        from_ms = recorded.longest_gap_at_ms
        to_ms = from_ms + recorded.longest_gap_ms
        sent_ms = (each.sent_ms for each in self._recorded.heard if each.heard_ms > from_ms)
        from_ms = min(to_ms, max(from_ms, min(sent_ms, default=from_ms)))
        delay = self.delay.of_downtime(from_ms, to_ms, recorded.generator_stall_ms)
        return to_ms - from_ms - sum(delay)

    def _move_results(self) -> Iterator[ResultRecord]:
        """Yield each result at the time at which it would have arrived."""
        gained_ms: dict[str, float] = {}  # by call that timed out, and still does
        served: set[str] = set()  # the calls that timed out, and no longer do
        for record, delay in zip(self._recorded.heard, self._delays, strict=True):
            if record.ask in gained_ms:
                yield changed(record, heard_ms=record.heard_ms - gained_ms[record.ask])
            elif record.ask.endswith("/reversal"):
                yield record
            elif record.ask in served:
                if record.result is Result.REFUSED:
                    yield record
            else:
                moved = self._move_first_result(record, delay)
                if moved.result is not record.result:
                    served.add(record.ask)
                elif moved.result is Result.UNKNOWN:
                    gained_ms[record.ask] = record.heard_ms - moved.heard_ms
                yield moved

    def _move_first_result(self, record: ResultRecord, delay: tuple[float, float]) -> ResultRecord:
        """Move the result that frees a terminal for its next request."""
        terminal = record.ask.partition("/")[0]
        due_ms = record.intended_ms
        was_free_ms, is_free_ms = self._free_at_ms.get(terminal, (-math.inf, -math.inf))
        machine_ms, generator_ms = delay
        self._machine_ms += machine_ms
        self._generator_ms += generator_ms + max(0, record.sent_ms - max(due_ms, was_free_ms))
        took_ms = record.heard_ms - record.sent_ms
        sent_ms = min(record.sent_ms, max(due_ms, is_free_ms))
        heard_ms = sent_ms + max(_LEAST_MS, took_ms - (machine_ms + generator_ms))
        is_spared = self._spare_terminals and took_ms < _QUICK_MS
        self._free_at_ms[terminal] = record.heard_ms, sent_ms if is_spared else heard_ms
        was_only_delayed = heard_ms <= due_ms + SLOW_MS < record.heard_ms
        self._was_only_delayed[terminal] = was_only_delayed
        self._is_behind[terminal] = heard_ms > due_ms + SLOW_MS
        is_served = was_only_delayed and record.result is Result.UNKNOWN
        result = Result.OK if is_served else record.result
        # The node's stages include the delay, so they no longer apply.
        return changed(record, result=result, sent_ms=sent_ms, heard_ms=heard_ms, stages=None)
