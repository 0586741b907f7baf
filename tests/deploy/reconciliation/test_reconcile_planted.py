"""A difference that is planted in a generated day is found, in whatever form the file is saved."""

import csv
import io
import random
import re
from datetime import UTC, datetime, timedelta

import openpyxl
import pytest

from node.ledger.commands import Service, Type
from tests.deploy.reconciliation.trading_day import HEADER, TradingDay, save_as_excel, trade
from tests.node.ledger.acquired_days import change

RRN, ORIGINAL, TYPE, AMOUNT, CODE, _, MERCHANT, _, DATE, TIME = range(10)
JAPANESE_HEADER = (
    "参照番号,元参照番号,取引区分,金額,応答コード,承認番号,加盟店番号,端末番号,営業日,処理日時"
)
JAPANESE_TYPES = {"SALE": "売上", "AUTHORISE": "オーソリ", "CAPTURE": "売上確定", "REFUND": "返品"}
JAPANESE_TYPES |= {"VOID": "取消", "REVERSAL": "障害取消", "CHARGEBACK": "チャージバック"}
FULL_TIMES = {
    "iso": datetime.isoformat,
    "utc": lambda at: at.astimezone(UTC).isoformat(),
    "seconds": lambda at: f"{at:%Y/%m/%d %H:%M:%S}",
    "14 digits": lambda at: f"{at:%Y%m%d%H%M%S}",
    "17 digits": lambda at: f"{at:%Y%m%d%H%M%S%f}"[:17],
}
LOSSY_TIMES = {
    "minutes": lambda at: f"{at:%Y/%m/%d %H:%M}",
    "date": lambda at: f"{at:%Y-%m-%d}",
    "zeroed seconds": lambda at: f"{at:%Y-%m-%d %H:%M}:00",
    "rounded number": lambda at: "2.02611E+13",
    "empty": lambda at: "",
}


def edit_last_row(day, column, value):
    rows = day.rows()
    rows[-1][column] = value
    return rows


def plant_lost_sale(day, amount):
    with day.lost():
        day.pay(amount=amount)


def plant_lost_refund(day, amount):
    sale = day.pay(amount=amount)
    with day.lost():
        day.pay(Type.REFUND, 50, of=sale)


def plant_missing_sale(day, amount):
    day.pay(amount=amount)
    day.books.entries.pop()


def plant_missing_voided_sale(day, amount):
    day.pay(Type.VOID, amount, of=day.pay(amount=amount))
    day.books.entries.pop(-2)


def plant_unsent_sale(day, amount):
    day.ledger.do(Service.CREDIT, Type.SALE, amount)


def plant_wrong_amount(day, amount):
    day.pay(amount=amount)
    return edit_last_row(day, AMOUNT, str(amount + 1))


def plant_wrong_merchant(day, amount):
    day.pay(amount=amount)
    return edit_last_row(day, MERCHANT, "OTHER")


def plant_declined_refund(day, amount):
    day.pay(Type.REFUND, 50, of=day.pay(amount=amount))
    return edit_last_row(day, CODE, "NC")


def plant_double_charge(day, amount):
    day.pay(amount=amount)
    return [*day.rows(), day.rows()[-1]]


def plant_second_charge_of_yesterday(day, amount):
    day.date -= 1
    day.pay(amount=amount)
    day.date += 1
    return edit_last_row(day, TIME, shift(day.rows()[-1][TIME], 3600))


def plant_charge_after_reversal(day, amount):
    day.send(item := day.queue(Type.SALE, amount))
    day.deliver(day.give_up(item))
    rows = day.rows()
    rows[-2][TIME] = shift(rows[-1][TIME], 2)
    return rows


def plant_conditional_approval(day, amount):
    day.send(item := day.queue(Type.SALE, amount))
    day.deliver(day.give_up(item))
    day.books.entries.pop()
    return edit_last_row(day, CODE, "08")


def plant_held_refund(day, amount):
    refund = day.queue(Type.REFUND, 50, of=day.pay(amount=amount))
    day.ledger.apply(change(Type.HOLD, refund))


def plant_dismissed_reversal(day, amount):
    reversal = day.give_up(day.queue(Type.SALE, amount))
    day.ledger.apply(change(Type.HOLD, reversal), change(Type.DISMISS, reversal))


def plant_chargeback(day, amount):
    day.pay(Type.REFUND, amount, of=day.pay(amount=amount))
    day.books.entries.append(day.books.entries[-1])
    return edit_last_row(day, TYPE, "CHARGEBACK")


def plant_unknown_type(day, amount):
    plant_lost_sale(day, amount)
    return edit_last_row(day, TYPE, "ADJUSTMENT")


def plant_row_that_both_sides_lost(day, amount):
    plant_lost_sale(day, amount)
    return [*day.rows()[:-1], total_row(day.rows())]


PLANTS = {
    plant_lost_sale: "charged_without_sale",
    plant_lost_refund: "only_acquirer",
    plant_missing_sale: "only_ledger",
    plant_missing_voided_sale: "only_ledger",
    plant_unsent_sale: "never_sent",
    plant_wrong_amount: "amount_differs",
    plant_wrong_merchant: "merchant_differs",
    plant_declined_refund: "only_ledger",
    plant_double_charge: "duplicate",
    plant_second_charge_of_yesterday: "duplicate",
    plant_charge_after_reversal: "charged_without_sale",
    plant_conditional_approval: "charged_without_sale",
    plant_held_refund: "held",
    plant_dismissed_reversal: "dismissed",
    plant_chargeback: "chargeback",
    plant_unknown_type: "unreadable_row",
    plant_row_that_both_sides_lost: "total_differs",
}


def shift(time, seconds):
    return (datetime.fromisoformat(time) + timedelta(seconds=seconds)).isoformat()


def total_row(rows):
    credits = ("REFUND", "VOID", "REVERSAL", "CHARGEBACK")
    net = sum(int(row[AMOUNT]) * (-1 if row[TYPE] in credits else 1) for row in rows)
    return ["合計", f"{len(rows)}件", "", str(net), *[""] * 6]


def generate_day(rng):
    day = TradingDay()
    day.ledger.index = rng.choice([0, 0x1DF0, 0x12D0])  # many RRNs with an E follow
    day.pay(amount=777)
    trade(day, rng, 10, delay_ms=rng.choice([1000, 5000, 40_000]))
    return day


def save(rows, rng, times):
    """Save rows in a random ordinary form. Return it as `run`'s arguments, and its traits."""
    traits = {each for each in ("ja", "excel", "yen", "shuffled", "total") if rng.random() < 0.5}
    totals = [row for row in rows if not row[TYPE]]
    rows = [list(row) for row in rows if row[TYPE]]
    if "total" in traits and not totals:
        totals = [total_row(rows)]
    if "shuffled" in traits:
        rng.shuffle(rows)
    traits |= {time_form := rng.choice(list(times))}
    for row in rows:
        row[TIME] = times[time_form](datetime.fromisoformat(row[TIME]))
        if "yen" in traits:
            row[AMOUNT] = f"{'-' if row[TYPE] == 'REFUND' else ''}{int(row[AMOUNT]):,}円"
        if "ja" in traits:
            row[TYPE] = JAPANESE_TYPES.get(row[TYPE], row[TYPE])
        if "excel" in traits:
            row[RRN], row[ORIGINAL] = save_as_excel(row[RRN]), save_as_excel(row[ORIGINAL])
            row[CODE] = re.sub("^0", "", row[CODE])
    table = [(JAPANESE_HEADER if "ja" in traits else HEADER).split(","), *rows, *totals]
    traits |= {form := rng.choice(["utf-8", "utf-8-sig", "cp932", "utf-16", "xlsx"])}
    if form == "xlsx":
        return {"name": "daily.xlsx", "text": save_workbook(table)}, traits
    separator = "\t" if form == "utf-16" else rng.choice(",,\t")
    csv.writer(text := io.StringIO(), delimiter=separator).writerows(table)
    return {"text": text.getvalue().encode(form)}, traits


def save_workbook(table):
    """Store numbers and times as Excel does when they are typed."""

    def typed(cell):
        if re.fullmatch(r"0|[1-9]\d{0,10}", cell):
            return int(cell)
        if re.fullmatch(r"\d{4}/\d\d/\d\d [\d:]+", cell):
            return datetime.fromisoformat(cell.replace("/", "-"))
        return cell or None

    workbook = openpyxl.Workbook()
    for row in table:
        workbook.active.append([typed(cell) for cell in row])
    workbook.save(saved := io.BytesIO())
    return saved.getvalue()


def seeds(quick, soak):
    return [range(quick), pytest.param(range(quick, soak), marks=pytest.mark.soak)]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("plant", PLANTS, ids=lambda each: each.__name__)
@pytest.mark.parametrize("seeds", seeds(4, 16), ids=["quick", "soak"])
def test_planted_difference_is_never_agreement(listed, plant, seeds):
    for seed in seeds:
        rng = random.Random(f"{plant.__name__} {seed}")
        day = generate_day(rng)
        rows = plant(day, rng.randrange(60_000, 90_000)) or day.rows()
        file, traits = save(rows, rng, LOSSY_TIMES if seed % 2 else FULL_TIMES)
        found = {each[0] for each in listed(day, "--date", str(day.date), **file)}
        assert found - {"not_delivered", "fee_or_payout"}, (seed, traits)
        if traits.isdisjoint({"excel", *LOSSY_TIMES}):
            assert found == {PLANTS[plant]}, (seed, traits)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seeds", seeds(30, 150), ids=["quick", "soak"])
def test_day_without_a_difference_agrees_if_it_has_its_full_times(listed, seeds):
    for seed in seeds:
        rng = random.Random(seed)
        day = generate_day(rng)
        file, traits = save(day.rows(), rng, FULL_TIMES)
        assert listed(day, **file) == [], (seed, traits)
