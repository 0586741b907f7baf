"""Measures each planned operation of a drill, from its start until the next command."""

import enum
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from loadtest.evidence.customers import Period
from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.earlier_payments import EarlierPayments, FollowUpAnswers
from loadtest.evidence.events import OPERATION, AnyEvent, Injected, Observed, OperationsPlanned
from loadtest.evidence.losses import Loss, list_commands
from loadtest.evidence.payments import Payment


class State(enum.StrEnum):
    """How far an operation got."""

    DONE = "done"
    UNFINISHED = "unfinished"
    NOT_STARTED = "not-started"


@dataclass(frozen=True, slots=True)
class OperationResult:
    """`took_ms` is the time of its `inject`. `lost` and `duplicate` include refunds.

    `downtime_ms` is the longest outage of any customer, and `is_outage_over` whether that ended
    before the next command. The counts are None if the charges are unknown. `turned_away` is a part
    of `affected`. Evidence before format 10 has neither that nor `earlier_payments`.
    """

    name: str
    state: State
    took_ms: float | None = None
    downtime_ms: float | None = None
    is_outage_over: bool = True
    affected: int | None = None
    lost: int | None = None
    duplicate: int | None = None
    turned_away: int | None = field(default=None, compare=False)
    earlier_payments: tuple[EarlierPayments, ...] | None = None

    @property
    def has_failed_earlier_payments(self) -> bool:
        """Whether it has made the system decline refunds or captures of earlier payments."""
        return any(each.has_failed for each in self.earlier_payments or ())


def list_states(events: Sequence[AnyEvent]) -> list[tuple[str, State]]:
    """Return the name and state of each operation that a drill planned."""
    names = [name for e in events if isinstance(e, OperationsPlanned) for name in e.names]
    started = sum(isinstance(e, Injected) and e.fault == OPERATION for e in events)
    done = sum(
        isinstance(e, Observed) and e.fault == OPERATION and e.took_effect is not False
        for e in events
    )
    states = [State.DONE] * done + [State.UNFINISHED] * (started - done)
    states += [State.NOT_STARTED] * (len(names) - started)
    return list(zip(names, states, strict=True))


def measure_operations(
    events: Sequence[AnyEvent],
    payments: Sequence[Payment],
    periods: Sequence[Period],
    losses: Sequence[Loss] | None,
    until_ms: float,
    follow_ups: FollowUpAnswers | None = None,
    pauses: Sequence[tuple[float, float]] = (),
) -> Iterator[OperationResult]:
    """Yield a result for each planned operation. `periods` has one for each command."""
    commands = list_commands(events)
    numbers = (number for number, command in enumerate(commands) if command.is_operation)
    ends_ms = [*(command.from_ms for command in commands[1:]), until_ms]
    for name, state in list_states(events):
        if (number := next(numbers, None)) is None:
            yield OperationResult(name, state)
            continue
        command, period = commands[number], periods[number]
        own = [loss for loss in losses or () if loss.command_number == number]
        gap_ms, _ = longest_downtime(payments, command.from_ms, ends_ms[number], pauses=pauses)
        yield OperationResult(
            name,
            state,
            took_ms=round(min(command.to_ms, until_ms) - command.from_ms, 3),
            downtime_ms=round(max(gap_ms, period.outage_ms), 3),
            is_outage_over=period.is_outage_over,
            affected=period.affected,
            lost=None if losses is None else sum(e.payments for e in own if e.is_short),
            duplicate=None if losses is None else sum(e.payments for e in own if not e.is_short),
            turned_away=period.turned_away,
            earlier_payments=tuple(follow_ups.judge(number)) if follow_ups else None,
        )
