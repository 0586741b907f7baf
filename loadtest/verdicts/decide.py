"""Rules on a run's checks. A missed limit fails, unless it would be met without measured delay."""

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.evidence.ruling import Ruling, worst
from loadtest.evidence.usage import Limit
from loadtest.verdicts.checks import MeasuredCheck, Status
from loadtest.verdicts.metrics import Metric, Trait, metrics_with

ABOUT_TIME: Final = metrics_with(Trait.TIME | Trait.RATE)


@dataclass(frozen=True, slots=True)
class WithoutDelay:
    """The checks that a run would get without the delay from `source`, which affects `metrics`."""

    source: Limit
    checks: Sequence[MeasuredCheck]
    metrics: Collection[Metric] = ABOUT_TIME


def rule(checks: Collection[MeasuredCheck]) -> Ruling:
    """Return FAIL for any miss, PASS if there are checks and all are met, or else INCONCLUSIVE."""
    return worst(each.status.ruling for each in checks) if checks else Ruling.INCONCLUSIVE


def allow_for_delay(
    checks: Iterable[MeasuredCheck], estimates: Iterable[WithoutDelay]
) -> tuple[list[MeasuredCheck], Limit | None]:
    """Mark each miss that an estimate meets as DELAYED, and return the checks with that source.

    An estimate costs another pass over the history, so it is taken only while a miss remains.
    """
    decided = list(checks)
    source = None
    remaining = iter(estimates)
    while rule(decided) is Ruling.FAIL and (estimate := next(remaining, None)):
        met = {each.key: each.value for each in estimate.checks if each.status is Status.MET}
        for index, each in enumerate(decided):
            if each.status is Status.MISSED and each.metric in estimate.metrics and each.key in met:
                # A ramp that delay stopped might have reached any rate.
                value = None if met[each.key] == math.inf else met[each.key]
                decided[index] = replace(each, status=Status.DELAYED, without_delay=value)
                source = estimate.source
    return decided, source
