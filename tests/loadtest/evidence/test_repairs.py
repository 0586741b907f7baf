"""A failure's downtime is told apart from its repair's."""

import random

import pytest

from loadtest.client.history import Result
from loadtest.evidence.downtime import DowntimeEnd, ended_by, longest_downtime
from loadtest.evidence.events import Healed, Injected
from loadtest.evidence.payments import Payment
from loadtest.evidence.repairs import DowntimeParts, split_downtime

END_MS = 10_000


def payments_with(*outages):
    """Return a payment for every 10 ms, which completes at once unless it is due in an outage."""
    return [
        Payment(due, next((end for start, end in outages if start <= due < end), due), Result.OK)
        for due in range(0, END_MS, 10)
    ]


def fault(at_ms, repair_ms, number=0):
    return [
        Injected(number, "kill", ("a1",), at_ms=at_ms),
        Healed(number, "a1", repair_ms, at_ms=repair_ms + 900),
    ]


@pytest.mark.parametrize(
    ("outages", "parts"),
    [
        ([(1000, 1500)], (500, 0)),
        ([(1000, 1500), (4100, 5300)], (500, 1200)),
        ([(1000, 4700)], (3700, 0)),
        ([(1000, 4700), (6000, 6200)], (3700, 200)),
        ([(100, 900)], (0, 0)),
    ],
    ids=["failure", "both", "until the repair", "and again after it", "before the fault"],
)
def test_downtime_belongs_to_what_had_begun_when_it_began(outages, parts):
    found = split_downtime(payments_with(*outages), fault(1000, 4000), END_MS)
    assert found == DowntimeParts(*parts)


def test_outage_that_begins_before_any_payment_has_followed_the_repair_is_the_repairs():
    payments = payments_with((1000, 1500), (4010, 5300))
    assert split_downtime(payments, fault(1000, 4001), END_MS) == DowntimeParts(500, 1290)


@pytest.mark.parametrize(("from_ms", "parts"), [(3980, (500, 1320)), (3800, (1500, 0))])
def test_payment_in_flight_does_not_make_a_repairs_outage_the_failures(from_ms, parts):
    payments = payments_with((1000, 1500), (from_ms, 5300))
    assert split_downtime(payments, fault(1000, 4001), END_MS) == DowntimeParts(*parts)


def test_outage_of_refusals_that_lasts_until_the_repair_is_the_failures():
    payments = [
        Payment(each.due_ms, each.due_ms, Result.REFUSED) if 1000 < each.due_ms < 4700 else each
        for each in payments_with()
    ]
    assert split_downtime(payments, fault(1000, 4001), END_MS) == DowntimeParts(3690, 0)


def test_second_failure_is_not_counted_as_the_first_ones_repair():
    events = fault(1000, 3000) + fault(6000, 8000, number=1)
    payments = payments_with((1000, 1200), (3100, 3400), (6000, 7000))
    assert split_downtime(payments, events, END_MS) == DowntimeParts(1000, 300)


def test_outage_that_never_ends_is_the_failures():
    payments = [each if each.due_ms < 1000 else Payment(each.due_ms) for each in payments_with()]
    assert split_downtime(payments, fault(1000, 4000), END_MS) == DowntimeParts(9000, 0)


@pytest.mark.parametrize(
    "events", [[], fault(1000, 4000)[:1], [fault(1000, 0)[0], Healed(0, "a1")]]
)
def test_nothing_is_split_without_a_recorded_repair(events):
    assert split_downtime(payments_with((1000, 1500)), events, END_MS) is None


@pytest.mark.parametrize("seed", range(20))
def test_longer_part_is_the_whole_downtime_of_one_fault(seed):
    draw = random.Random(seed)
    edges = sorted(draw.sample(range(1000, END_MS, 10), 6))
    payments = payments_with(*zip(edges[::2], edges[1::2], strict=True))
    parts = split_downtime(payments, fault(1000, draw.randrange(1000, 9000)), END_MS)
    assert max(parts.failure_ms, parts.repair_ms) == longest_downtime(payments, 1000, END_MS)[0]


@pytest.mark.parametrize(
    ("duration_ms", "ending"),
    [(9_900, DowntimeEnd.ITSELF), (10_100, DowntimeEnd.REPAIR), (25_000, DowntimeEnd.REPAIR)],
)
def test_repair_ends_only_a_downtime_that_lasted_until_it_began(duration_ms, ending):
    events = [Healed(0, "a1", began_ms=10_000.0, at_ms=10_500.0)]
    assert ended_by(0.0, duration_ms, events) is ending
