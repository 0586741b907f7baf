"""Consecutive daily files join up: each record is in exactly one of them."""

import random
from datetime import datetime

import pytest

from kessai_wire.values import JST
from node.ledger.commands import Type
from tests.deploy.reconciliation.test_reconcile_accounts import categories
from tests.deploy.reconciliation.test_reconcile_planted import ORIGINAL, RRN, TIME, TYPE, shift
from tests.deploy.reconciliation.trading_day import TradingDay, format_csv, trade
from tests.node.ledger.acquired_days import change

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def moment(at_ms):
    return datetime.fromtimestamp(at_ms / 1000, JST)


def generate_days(seed):
    """Trade across four cut-offs. Return the ledger, the cut-offs, and the five files around them.

    The acquirer's clock is ahead for even seeds and behind for odd ones, and follow-ups lag.
    """
    rng = random.Random(seed)
    day = TradingDay()
    start_ms = day.ledger.now_ms // 1000 * 1000 + HOUR_MS
    cuts_ms = [start_ms + each * DAY_MS for each in range(4)]
    for cut_ms in cuts_ms:
        day.ledger.now_ms = cut_ms - HOUR_MS
        sale = day.pay()
        hold = day.pay(Type.AUTHORISE)
        day.ledger.now_ms = cut_ms - 2500
        day.send(unanswered := day.queue(Type.SALE))
        while day.ledger.now_ms < cut_ms + 2500:
            trade(day, rng, 1, delay_ms=rng.randrange(100, 600))
        day.deliver(day.give_up(unanswered))
        day.pay(Type.REFUND, 300, of=sale)
        day.pay(Type.CAPTURE, 900, of=hold)
        day.date += 1
    skew_s = rng.uniform(0.5, 1.2) * (-1) ** seed
    cuts = [moment(each) for each in cuts_ms]
    files = [[] for _ in range(5)]
    for row in day.rows():
        row[TIME] = shift(row[TIME], skew_s + (0.7 if row[ORIGINAL] else 0))
        files[sum(datetime.fromisoformat(row[TIME]) >= each for each in cuts)].append(row)
    return day, cuts, files


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 20))]
)
def test_three_days_agree_until_a_row_at_a_cut_off_is_removed_or_repeated(listed, previous, seed):
    day, cuts, files = generate_days(seed)
    export = day.export()

    def differences(night, rows, *options):
        period = "--since", cuts[night - 1].isoformat(), "--until", cuts[night].isoformat()
        found = listed(day, *period, *options, text=format_csv(rows), export=export)
        return {(each[0], each[1]) for each in found if each[0] != "at_cut_off"}

    def two_nights(first, second):
        return differences(1, first, *previous(files[0])) | differences(2, second, *previous(first))

    for night in (1, 2, 3):
        assert not differences(night, files[night])
        assert not differences(night, files[night], *previous(files[night - 1]))
    assert any(differences(night, files[night], "--cut-off-margin", "0") for night in (1, 2, 3))

    first, second = files[1:3]
    timed_out = {row[RRN] for row in day.rows() if row[RRN] == row[ORIGINAL]}
    for row in (*first[-4:], *second[:4]):
        if row[RRN] in timed_out:
            continue
        payment = row[ORIGINAL] or row[RRN]
        before, after = ([each for each in rows if each is not row] for rows in (first, second))
        assert two_nights(before, after) == {("only_ledger", payment)}, row
        assert two_nights([*before, row], [row, *after]) == {("duplicate", payment)}, row

    charges = {row[RRN] for row in first if row[TYPE] == "SALE"} & timed_out
    reversal = next(row for row in second if row[RRN] in charges)
    second.remove(reversal)
    assert two_nights(first, second) == {("charged_without_sale", reversal[RRN])}


@pytest.mark.parametrize(
    ("before_s", "options", "is_open"),
    [(1, (), True), (3, (), False), (3, ("--cut-off-margin", "5s"), True)],
)
def test_missing_record_is_left_open_only_within_the_margin(day, run, before_s, options, is_open):
    text = format_csv(day.rows())
    day.ledger.now_ms += HOUR_MS
    day.pay()
    until = moment(day.ledger.now_ms + 1000 * before_s).isoformat()
    result = run(day, "--until", until, *options, text=text)
    assert result.exit_code == (0 if is_open else 1)
    assert ("1 left open at a cut-off" in result.stdout.splitlines()[0]) == is_open


@pytest.mark.parametrize("is_dismissed", [False, True])
def test_timed_out_charge_is_left_open_unless_its_reversal_was_dismissed(day, listed, is_dismissed):
    day.send(item := day.queue(Type.SALE))
    text = format_csv(day.rows())
    until = moment(day.ledger.now_ms + 1000).isoformat()
    day.ledger.now_ms += 5000
    reversal = day.give_up(item)
    if is_dismissed:
        day.ledger.apply(change(Type.HOLD, reversal), change(Type.DISMISS, reversal))
    else:
        day.deliver(reversal)
    expected = "charged_without_sale" if is_dismissed else "at_cut_off"
    assert categories(listed(day, "--until", until, text=text)) == [expected]


def test_declined_row_at_a_cut_off_is_a_difference(day, listed):
    day.pay()
    rows = day.rows()
    rows[-1][4] = "51"
    until = moment(day.ledger.now_ms + 1000).isoformat()
    assert categories(listed(day, "--until", until, text=format_csv(rows))) == ["only_ledger"]


def pay_late(day, terminal="T2"):
    """Make a sale of yesterday's date between two of today's at T1, and return the three rows."""
    for days_late, name in ((0, "T1"), (1, terminal), (0, "T1")):
        day.ledger.now_ms += 1000
        day.date -= days_late
        day.pay(terminal=name)
        day.date += days_late
    return day.rows()[-3:]


@pytest.mark.parametrize("terminal", ["T1", "T2"])
def test_late_sale_must_be_in_one_of_two_files(day, run, listed, previous, terminal):
    yesterday = day.rows()
    day.start_next_day()
    first, late, last = pay_late(day, terminal)
    without = format_csv([first, last])
    assert listed(day) == listed(day, *previous(yesterday)) == []
    assert categories(listed(day, text=without)) == ["at_cut_off"]
    assert "--previous" in run(day, text=without).stdout.splitlines()[0]
    assert categories(listed(day, *previous(yesterday), text=without)) == ["only_ledger"]
    assert listed(day, *previous([*yesterday, late]), text=without) == []
    assert categories(listed(day, *previous([*yesterday, late]))) == ["duplicate"]


def test_file_of_one_date_agrees_if_the_date_before_was_settled_on_the_same_day(day, run):
    day.ledger.now_ms += DAY_MS
    for _ in range(2):
        day.books.entries.clear()
        trade(day, random.Random(1), 12, delay_ms=100)
        day.date += 1
    assert run(day).exit_code == 0


def test_file_with_a_late_row_must_have_all_late_records_of_that_date(day, listed):
    day.start_next_day()
    day.ledger.now_ms -= 9 * HOUR_MS
    rows = [*pay_late(day), *pay_late(day)]
    del rows[1]
    assert categories(listed(day, text=format_csv(rows))) == ["only_ledger"]


@pytest.mark.parametrize(("lag_s", "category"), [(300, "duplicate"), (None, "unclear_time")])
def test_late_row_without_its_records_time_may_be_a_second_charge(day, listed, lag_s, category):
    day.start_next_day()
    rows = pay_late(day)
    rows[1][TIME] = shift(rows[1][TIME], lag_s) if lag_s else ""
    assert categories(listed(day, "--date", str(day.date), text=format_csv(rows))) == [category]


def test_follow_up_of_another_period_without_a_time_gets_a_warning(day, run):
    refund = day.queue(Type.REFUND, of=day.pay())
    day.start_next_day()
    day.pay()
    day.deliver(refund)
    text = format_csv([[*row[:TIME], ""] for row in day.rows()])
    result = run(day, "--date", str(day.date), text=text)
    assert (result.exit_code, "--previous" in result.stderr) == (0, True)


@pytest.fixture(params=["date", "time"])
def three_days(request, day):
    """Return three files that end in a refund, another acquirer's second, and the last period."""
    files = []
    others = []
    for _ in range(3):
        day.start_next_day()
        day.pay(acquirer="other")
        day.pay(Type.REFUND, 300, of=day.pay())
        others.append(day.rows()[:1])
        files.append(day.rows()[1:])
    since = moment(day.ledger.now_ms - HOUR_MS).isoformat()
    period = ("--date", str(day.date)) if request.param == "date" else ("--since", since)
    return files, others[1], period


def test_wrong_previous_file_cannot_hide_a_second_refund(day, run, previous, three_days):
    (older, yesterday, today), foreign, period = three_days
    assert run(day, *period, *previous(yesterday), text=format_csv(today)).exit_code == 0
    text = format_csv([*today, yesterday[-1]])
    assert run(day, *period, *previous(yesterday), text=text).exit_code == 1
    for wrong in (older, foreign, today, []):
        result = run(day, *period, *previous(wrong), text=text)
        assert (result.exit_code, "--previous" in result.stderr) == (2, True)


def test_row_from_before_the_previous_file_is_undecided(day, listed, previous, three_days):
    (older, yesterday, today), _, period = three_days
    for row in older:
        found = listed(day, *period, *previous(yesterday), text=format_csv([*today, row]))
        assert categories(found) == ["unclear_time"]


@pytest.mark.parametrize(("margin", "status"), [("10s", 1), ("1h", 2)])
def test_margin_cannot_leave_the_whole_period_open(day, run, margin, status):
    text = format_csv(day.rows())
    day.pay()
    since, until = (moment(day.ledger.now_ms + each).isoformat() for each in (-60_000, 60_000))
    result = run(day, "--since", since, "--until", until, "--cut-off-margin", margin, text=text)
    assert result.exit_code == status


def test_batch_of_two_dates_agrees_if_the_later_one_was_booked_first(day, listed):
    (earlier,) = day.rows()
    day.start_next_day()
    day.pay()
    (later,) = day.rows()
    later[TIME] = shift(later[TIME], 3600)
    earlier[TIME] = shift(later[TIME], 1)
    assert listed(day, text=format_csv([later, earlier])) == []


def test_batch_of_two_dates_must_have_all_of_both(day, listed):
    day.pay()
    kept, _ = day.rows()
    day.start_next_day()
    day.pay()
    (last,) = day.rows()
    kept[TIME] = last[TIME] = shift(last[TIME], 3600)
    assert categories(listed(day, text=format_csv([kept, last]))) == ["only_ledger"]


@pytest.mark.parametrize("kind", [Type.CAPTURE, Type.REFUND, Type.VOID])
def test_previous_file_tells_a_late_follow_up_from_a_repeated_one(day, listed, previous, kind):
    message = day.queue(kind, of=day.pay(Type.AUTHORISE if kind == Type.CAPTURE else Type.SALE))
    yesterday = day.rows()
    day.start_next_day()
    day.pay()
    day.deliver(message)
    day.pay()
    assert categories(listed(day)) == ["unclear_time"]
    assert listed(day, *previous(yesterday)) == []
    assert categories(listed(day, *previous([*yesterday, day.rows()[1]]))) == ["duplicate"]


def test_follow_up_that_an_outage_delays_past_midnight_is_left_open(day, listed, previous):
    refund = day.queue(Type.REFUND, of=day.pay())
    yesterday = day.rows()
    day.start_next_day()
    day.ledger.now_ms -= 22 * HOUR_MS
    day.pay()
    day.deliver(refund)
    date = "--date", str(day.date)
    assert categories(listed(day, *date)) == ["at_cut_off"]
    assert categories(listed(day, *date, *previous([*yesterday, day.rows()[1]]))) == ["duplicate"]


def test_previous_file_must_be_another_file_and_is_not_overwritten(day, run, previous, tmp_path):
    option, path = previous(day.rows())
    day.start_next_day()
    day.pay()
    assert run(day, option, path).exit_code == 0
    for options, cause in (
        ((path, "--csv", path), "overwrite"),
        ((str(tmp_path / "daily.csv"),), "FILE itself"),
        ((str(tmp_path / "absent.csv"),), "absent.csv"),
    ):
        result = run(day, option, *options)
        assert (result.exit_code, cause in result.stderr) == (2, True)
