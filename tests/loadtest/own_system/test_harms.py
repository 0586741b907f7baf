"""Each harm has its own name, rows and story, and each error its count."""

import csv

import pytest

from kessai_client.records import SentCall
from loadtest.checkers import Harm, count_harm, run_checkers
from loadtest.client.history import Header, Result, Unsent, gathered
from loadtest.client.request import Type
from loadtest.evidence import losses
from loadtest.evidence.charges import Balance, Charges, Kind, Listing
from loadtest.evidence.customers import Conditions, measure_impact
from loadtest.evidence.errors import count_errors, warn_of_lasting_errors
from loadtest.evidence.ledger import Evidence
from loadtest.reports.conclusion import conclude, describe_harms
from loadtest.verdicts.causes import choose_cause
from loadtest.verdicts.harms import count_harms
from loadtest.verdicts.stories import tell_payment
from loadtest.verdicts.wrong_payments import list_examples, write_csv
from tests.loadtest.own_system.shop import approved, history_lines, history_of, id_of
from tests.loadtest.own_system.simulated import system_file


def check(history, bookings, kinds=()):
    charges = Charges(Listing(kinds=kinds), [(id_of(n), amount) for n, amount in bookings])
    return charges, run_checkers(Evidence(history, (), (), charges=charges))


def test_released_counts_are_sums_of_the_named_harms():
    history = history_of([*[Result.OK] * 5, Result.REFUSED])
    charges, findings = check(
        history, [(1, 99), (2, 100), (2, 100), (3, 10_000), (4, 99), (5, 100)]
    )
    found = losses.explain_run(history, charges, (), 0.0)
    assert (count_harm(findings, Harm.LOST), count_harm(findings, Harm.DUPLICATE)) == (3, 3)
    assert {harm.problem: harm.count for harm in count_harms(findings, found)} == {
        "lost": 1,
        "duplicate": 1,
        "wrong amount": 3,
        "booked but not due": 1,
    }
    assert conclude([describe_harms(findings, found)], ()).en == (
        "3 payments were charged the wrong amount, and 1 approved payment was lost."
    )


def test_sale_that_is_refunded_too_much_has_a_row_and_an_example(tmp_path):
    history = gathered([*approved(0), *approved(1, Type.REFUND, 0), *approved(2, Type.REFUND, 0)])
    charges, findings = check(history, [(0, 100), (1, -100), (2, -100)], (Kind.REFUND,))
    write_csv(tmp_path, history, charges, (), findings)
    with (tmp_path / losses.WRONG_PAYMENTS).open(encoding="utf-8-sig") as file:
        (row,) = csv.DictReader(file)
    assert (row["id"], row["problem"], row["difference"]) == (id_of(0), "refunded too much", "100")
    assert int(row["booked"]) - int(row["due"]) == 100
    assert int(row["bookings"]) == int(row["attempts"]) == 2
    (example,) = list_examples(history, charges, findings)
    assert example.story.en == row["story"] == "200 was refunded of a sale of 100."
    assert [id_ for id_, _ in example.calls] == [id_of(1), id_of(2)]


@pytest.mark.parametrize(
    ("first", "retry_ms", "opening"),
    [
        ("approved", 5, "The sale and its retry ran at once."),
        ("approved", 20_000, "The sale was approved, and its retry 20 s later was approved."),
        ("timeout", 30, "The sale timed out, and its retry 30 ms later was approved."),
        ("{0}", 30, "The sale failed with {0}, and its retry 30 ms later was approved."),
    ],
)
def test_story_follows_the_recorded_calls(first, retry_ms, opening):
    calls = SentCall("pay", False, 0, 10, first), SentCall("pay", True, retry_ms, 1e5, "approved")
    story = tell_payment(Balance("A", "approved", 1708, [1708, 1708]), calls)
    assert story.en == f"{opening} The customer owes 1708, and was charged twice."


@pytest.mark.parametrize(
    ("cause", "wrong", "right_rows", "is_advised"),
    [
        ("lost-reply", 17, (), True),
        ("lost-reply", 33, ("same-amount",), True),
        ("lost-refund-reply", 2, ("same-amount", "lost-reply"), False),
        ("lost-reply", 33, ("late-retry",), False),
        ("lost-refund-reply", 33, ("overlapping-refund-retry",), False),
        ("refunds-in-turn", 33, ("refunds-at-once",), False),
        ("refunds-at-once", 33, ("refunds-in-turn",), True),
    ],
)
def test_advice_must_fit_half_of_its_row_and_the_other_rows(cause, wrong, right_rows, is_advised):
    assert bool(choose_cause([cause] * wrong, 33, right_rows)) == is_advised


def test_payments_with_a_wrong_answer_have_rows_and_stories(tmp_path):
    history = history_of([Result.OK, Result.OK, Result.UNKNOWN])
    charges = Charges(Listing(declined=(id_of(1),)), [(id_of(0), 100), (id_of(1), 100)])
    findings = run_checkers(Evidence(history, (), (), charges=charges))
    write_csv(tmp_path, history, charges, (), findings)
    with (tmp_path / losses.WRONG_PAYMENTS).open(encoding="utf-8-sig") as file:
        rows = {row["id"]: row["problem"] for row in csv.DictReader(file)}
    assert rows == {id_of(1): "repeat declined", id_of(2): "outcome unknown"}
    assert {each.id: each.problem for each in list_examples(history, charges, findings)} == rows
    assert describe_harms(findings, ()).en == "1 charged payment was declined when sent again"


@pytest.mark.parametrize(
    ("before", "at_end", "until_s", "warning"),
    [
        (0, 3, 20, "25% of the attempts still failed at the end of the load, after the repair of"),
        (0, 3, 12, None),
        (0, 1, 18, None),
        (0, 100, 20, None),
        (3, 3, 20, None),
        (0, 0, 20, None),
    ],
    ids=[
        "lasting",
        "only the failover's",
        "a late recovery",
        "stray",
        "as before the fault",
        "none",
    ],
)
def test_errors_that_last_until_the_end_get_a_warning(before, at_end, until_s, warning):
    lines = []
    for number in range(600):
        every = before if number < 150 else at_end
        has_failed = every and number % every == 0 and number < 30 * until_s
        errors = (("ReadOnly", 1, 0.0),) if has_failed else ()
        lines += approved(number, at_ms=1000 * number / 30, errors=errors)
    commands = [losses.CommandSpan("primary", 5_000, 10_000, False)]
    found = warn_of_lasting_errors(gathered(lines), commands, 20_000)
    assert found == ((f"{warning} primary, against 0% before primary",) if warning else ())
    assert warn_of_lasting_errors(gathered([]), commands, 20_000) == ()


def test_errors_are_counted_by_type_and_the_conclusion_names_the_commonest():
    lines = [
        Header("run", 1, 60_000.0),
        *approved(0, errors=(("timeout", 1, 61_000.0), ("UniqueViolation", 5, 64_000.0))),
        *approved(1, errors=(("UniqueViolation", 2, 63_000.0),)),
        *approved(2),
    ]
    first, second = errors = count_errors(gathered(lines), 0.0)
    assert (first.name, first.attempts, first.payments) == ("UniqueViolation", 7, 2)
    assert (first.first_at, second.first_s) == ("1970-01-01T00:01:03.000+00:00", 1)
    assert conclude([], errors).en == "In all, 8 attempts failed, most often with UniqueViolation."


def test_sale_that_was_never_sent_is_an_affected_customer():
    history = gathered([*history_lines([Result.OK] * 10), Unsent("T", 30)])
    conditions = Conditions(system=system_file())
    impact = measure_impact(history, conditions)
    assert (impact.customers, impact.affected) == (40, 30)
