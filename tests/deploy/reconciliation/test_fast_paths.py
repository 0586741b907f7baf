"""Matching plain payments in SQL changes no result."""

import random
from unittest import mock

import pytest

from deploy.inputs.tables.mapping import read_mapping
from deploy.reconciliation.accounts import Accounts
from deploy.reconciliation.comparison import open_reconciliation
from deploy.reconciliation.model import Category, Period
from kessai_wire.values import Type
from tests.deploy.reconciliation import test_reconcile_planted as planted
from tests.deploy.reconciliation.trading_day import TradingDay, format_csv, save_as_excel, trade

EDITS = (
    (planted.TYPE, "AUTHORISE"),
    (planted.AMOUNT, "1"),
    (planted.CODE, "51"),
    (planted.CODE, "08"),
    (planted.MERCHANT, ""),
    (planted.MERCHANT, "OTHER"),
    (planted.TIME, ""),
)


def prepare_comparison(folder, seed):
    """Generate a day with differences and random options. Return a function that compares it."""
    rng = random.Random(seed)
    day = TradingDay()
    day.ledger.index = rng.choice([0, 0x1DF0])
    start_ms = day.ledger.now_ms
    for n in range(24):
        day.ledger.now_ms += 1000
        kind = rng.choice([Type.SALE, Type.SALE, Type.AUTHORISE])
        day.pay(kind, rng.randrange(100, 3000), acquirer="other" if n == 9 else "cards")
    day.send(day.queue(Type.SALE))
    trade(day, rng, 3, delay_ms=1000)
    rows = list(planted.PLANTS)[seed % len(planted.PLANTS)](day, 70_000) or day.rows()
    late = rng.choice(rows[:24])
    late[planted.TIME] = planted.shift(late[planted.TIME], rng.choice([-3600, 599, 600, 601]))
    for column, text in rng.sample(EDITS, 3):
        rng.choice(rows[:24])[column] = text
    if rng.random() < 0.3:
        rows = [[*map(save_as_excel, row[:2]), *row[2:]] for row in rows]
    (folder / "daily.csv").write_text(format_csv(rows[1:]))
    (folder / "previous.csv").write_text(format_csv(rows[:6]))
    has_previous = rng.random() < 0.6
    mapping = read_mapping(rng.choice([[], [], ["omits=authorisations"], ["omits=voided"]]))
    period = rng.choice([Period((day.date,)), Period((), start_ms + 4000, start_ms + 22_000)])
    options = {"compares_merchants": rng.random() < 0.7}
    export = day.export()

    def compare():
        with open_reconciliation(folder / "daily.csv", mapping) as opened:
            if has_previous and period.since_ms:
                opened.read_previous(folder / "previous.csv")
            with mock.patch.object(
                Accounts, "add_payment", autospec=True, side_effect=Accounts.add_payment
            ) as by_rules:
                summary = opened.compare(export, period, "cards", ["cards"], **options)
            return (summary, [list(opened.read_findings(e)) for e in Category]), by_rules.call_count

    return compare


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seeds", planted.seeds(17, 200), ids=["quick", "soak"])
def test_payments_that_sql_matches_are_matched_by_the_rules_too(tmp_path, seeds):
    for seed in seeds:
        compare = prepare_comparison(tmp_path, seed)
        result, by_rules = compare()
        with mock.patch("deploy.reconciliation.scratch._MATCH_PLAIN", "SELECT ?1, ?2, ?3 WHERE 0"):
            expected, payments = compare()
        assert result == expected, seed
        assert by_rules <= payments - 5, seed
