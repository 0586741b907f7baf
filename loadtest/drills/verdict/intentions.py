"""Finds the refusals and declines that a run's limits, steps or topology asked for.

They are no errors. `loadtest.evidence.outcomes` knows those that the traffic itself asked for.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from loadtest.client.history import History, Intent, Result, ResultRecord, with_results
from loadtest.client.services import OFFERED, label
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.acquirer_metrics import (
    list_own_faults,
    list_provoked_periods,
    overlaps,
)
from loadtest.evidence.books import AcquirerBooks, responsible_acquirer
from loadtest.evidence.events import AnyEvent
from loadtest.evidence.metrics import RESTRICTED
from loadtest.evidence.outcomes import is_intended, is_served, is_undecided
from loadtest.verdicts.type_limits import selects

_DEVIATIONS: Final = 5
"""A test acquirer declines at random. Chance exceeds this many deviations almost never."""


def with_intentions(
    history: History,
    thresholds: Thresholds,
    events: Sequence[AnyEvent],
    acquirers: Sequence[AcquirerBooks],
) -> History:
    """Return a history that knows what its run asked for, so that all figures agree on errors."""
    may_stop_services = thresholds.services is not None and thresholds.services < len(OFFERED)
    has_decline_limit = thresholds.max_declined_percent is not None
    by_type = thresholds.by_type or {}
    limited_types = [name for name, limits in by_type.items() if "max_declined_percent" in limits]
    counts_failover = thresholds.failover_declines is not None
    provoked = list_provoked_periods(acquirers, events, counts_failover=counts_failover)
    own_faults = {each.name: list_own_faults(events, each.name) for each in acquirers}
    declining = _list_declining_as_planned(history, acquirers)
    if not any(
        (may_stop_services, has_decline_limit, limited_types, declining, *provoked.values())
    ):
        return history  # which keeps what has been computed from it

    def allows(intent: Intent, last: ResultRecord) -> bool:
        if last.result is Result.REFUSED:
            return may_stop_services and last.code == RESTRICTED
        acquirer, name = _name_acquirer(acquirers, intent), label(intent.request).lower()
        may_decline = has_decline_limit or any(selects(each, name) for each in limited_types)
        if is_undecided(last):
            is_provoked = overlaps(intent.written_ms, last.heard_ms, provoked.get(acquirer, ()))
            return is_provoked or (may_decline and thresholds.undecided_percent is None)
        # An acquirer in its daily cutover declines with a code of its own.
        is_faulty = overlaps(intent.written_ms, last.heard_ms, own_faults.get(acquirer, ()))
        return may_decline or is_faulty or acquirer in declining

    return with_results(history, history.heard, allows=allows)


def _list_declining_as_planned(history: History, acquirers: Sequence[AcquirerBooks]) -> set[str]:
    """Return the acquirers whose declines their topology's `decline_rate` can explain."""
    rates = {each.name: each.decline_rate for each in acquirers if each.decline_rate}
    if not rates:
        return set()
    decided: Counter[str] = Counter()
    declined: Counter[str] = Counter()
    for intent, last in history.customer_calls():
        if last and is_served(last) and not intent.again:
            name = _name_acquirer(acquirers, intent)
            decided[name] += 1
            if last.result is Result.DECLINED and not is_intended(history, intent, last):
                declined[name] += 1
    planned = set()
    for name, rate in rates.items():
        deviation = math.sqrt(decided[name] * rate * (1 - rate))
        if declined[name] <= decided[name] * rate + _DEVIATIONS * max(1.0, deviation):
            planned.add(name)
    return planned


def _name_acquirer(acquirers: Sequence[AcquirerBooks], intent: Intent) -> str:
    request = intent.request
    return responsible_acquirer(acquirers, request.service, request.type, request.brand)
