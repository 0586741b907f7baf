"""Consecutive daily files join up: each record is in exactly one of them."""

from __future__ import annotations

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


@pytest.mark.parametrize(("hour", "alone"), [(1, "at_cut_off"), (10, "only_ledger")])
def test_sale_of_a_late_terminal_must_be_in_one_of_two_files(day, listed, previous, hour, alone):
    yesterday = day.rows()
    day.start_next_day()
    day.ledger.now_ms += (hour - 10) * HOUR_MS
    day.pay()
    day.date -= 1
    day.pay(terminal="T2")
    today, late = day.rows()
    without = format_csv([today])
    assert listed(day) == listed(day, *previous(yesterday)) == []
    assert categories(listed(day, text=without)) == [alone]
    assert categories(listed(day, *previous(yesterday), text=without)) == ["only_ledger"]
    assert listed(day, *previous([*yesterday, late]), text=without) == []
    assert categories(listed(day, *previous([*yesterday, late]))) == ["duplicate"]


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
    assert categories(listed(day)) == ["unclear_time"]
    assert listed(day, *previous(yesterday)) == []
    assert categories(listed(day, *previous([*yesterday, day.rows()[-1]]))) == ["duplicate"]


def test_previous_file_must_be_another_file_and_is_not_overwritten(day, run, previous, tmp_path):
    option, path = previous([])
    assert run(day, option, path).exit_code == 0
    for options, cause in (
        ((path, "--csv", path), "overwrite"),
        ((str(tmp_path / "daily.csv"),), "FILE itself"),
        ((str(tmp_path / "absent.csv"),), "absent.csv"),
    ):
        result = run(day, option, *options)
        assert (result.exit_code, cause in result.stderr) == (2, True)
