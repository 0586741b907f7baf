"""Whatever stops a run without a mapping also stops it with the drafted one."""

import random
from collections import Counter

import pytest

from deploy.inputs.tables.csv_table import CsvTable
from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.values import InputError
from loadtest.load.replay.rows import COLUMNS
from node.ledger.commands import Type
from tests.deploy.reconciliation.trading_day import HEADER, format_csv

# Headings, clean columns for four sales and a refund of the second, and other cells.
FAMILIES = (
    (
        ["Status", "Result", "取引状態", "State", "Settlement Status", "Webhook"],
        [
            *("|".join([text] * 5) for text in ("Approved", "1000 Approved", "売上確定(11/10)")),
            "|".join(f"Approved 46571{number}" for number in range(5)),
            "Paid|Refunded|Paid|Paid|Paid",
            "Paid|Paid|Paid|Paid|R-1001",
            "Approved|Declined|Approved|Declined|Approved",
        ],
        ["Declined", "2000 Declined", "取引失敗", "Refunded", "Pending", ""],
    ),
    (["Currency", "通貨", "x"], ["JPY|JPY|JPY|JPY|", "|".join(["JPY (392)"] * 5)], ["USD", "840"]),
    (
        ["Settled Amount", "Charged Amount", "決済金額", "Subtotal"],
        ["777|1000|500|900|300", "777|1000|500|900|", "777|1000|500|800|300", "70|90|50|80|30"],
        ["1500", "0", "", "777"],
    ),
    (
        ["Amount Refunded", "取消フラグ", "Chargeback", "Error Code"],
        ["0|0|0|0|0", "0|1|0|0|0", "|300|||", "||||"],
        ["1", "300"],
    ),
    (["Debit/Credit", "赤黒", "y"], ["CR|CR|CR|CR|DR", "+|+|+|+|-"], ["DR", "-"]),
)


@pytest.fixture
def export(day):
    """Return a function that gives the day's file with the same cells under each heading."""
    refunded, *_ = (day.pay(amount=amount) for amount in (1000, 500, 900))
    day.pay(Type.REFUND, 300, of=refunded)

    def export(headings, cells):
        rows = [row + [cell] * len(headings) for row, cell in zip(day.rows(), cells, strict=True)]
        return format_csv(rows, ",".join([HEADER, *headings]))

    return export


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(3))
def test_draft_is_never_more_lenient_than_no_mapping(day, export, run, draft, seed):
    rng, seen = random.Random(seed), Counter()
    for names, columns, others in FAMILIES:
        for column in columns:
            headings, clean = rng.sample(names, rng.randint(1, 2)), column.split("|")
            text = export(headings, clean)
            rules = f"--map={draft(text)}"
            code = run(day, text=text).exit_code
            assert run(day, rules, "--strict", text=text).exit_code == code, text
            for other in others:
                cells = clean.copy()
                cells[rng.randrange(len(cells))] = other
                text = export(headings, cells)
                is_stopped = bool(run(day, text=text).exit_code)
                seen[code, is_stopped] += 1
                if is_stopped:
                    options = rng.choice([[], ["--strict"]])
                    assert run(day, rules, *options, text=text).exit_code, (column, text)
    assert seen[0, True] >= 10


@pytest.mark.parametrize(
    ("heading", "first", "second", "code"),
    [
        ("Result", "Approved 46571{}", "Approved A1B2C{}", 0),
        ("Result", "Processed 00", "Processed 0{}", 1),
        ("Status", "1000 Approved", "2000 Declined", 1),
        ("曜日", "火", "水", 0),
        ("Day", "Tuesday", "Wednesday", 0),
        ("Batch", "17", "18", 0),
        ("x", "01", "02", 1),
    ],
)
def test_only_a_serial_or_date_may_change(day, export, run, draft, heading, first, second, code):
    rules = f"--map={draft(export([heading], map(first.format, range(5))))}"
    text = export([heading], map(second.format, range(5)))
    assert run(day, rules, "--strict", text=text).exit_code == code


def test_user_can_allow_a_value_in_a_watched_column(day, export, run, draft):
    rules = "--strict", f"--map={draft(export(['Status'], ['Paid'] * 5))}"
    text = export(["Status"], ["Pending", *["Paid"] * 4])
    assert run(day, *rules, text=text).exit_code == 1
    assert run(day, *rules, "--map=expect.Status=Pending", text=text).exit_code == 0


def test_draft_hides_no_rival_amount_that_appears_later(day, export, run, draft):
    clean, later = export([], range(5)), export(["決済金額"], [777, 1500, 500, 900, 300])
    assert run(day, f"--map={draft(clean)}", text=later).exit_code == 1
    chosen = draft(clean, "--map=column.amount=amount")
    assert run(day, f"--map={chosen}", text=later).exit_code == 0


def test_draft_hides_no_rival_time_in_a_replay(draft, tmp_path):
    text = "売上時刻,処理時刻,amount\n10:00:00,10:00:00,100\n{},10:00:05,200"
    rules = read_mapping([str(draft(text.format("10:00:05")))])
    later = tmp_path / "later.csv"
    later.write_text(text.format("10:00:00"), encoding="utf-8")
    with pytest.raises(InputError, match="may be the time"):
        list(CsvTable(later, COLUMNS, rules))


def test_draft_from_a_charge_net_of_its_refund_still_finds_an_overcharge(day, export, run, draft):
    clean = export(["Amount Paid"], ["777", "700", "500", "900", "300"])
    assert run(day, text=clean).exit_code == 0
    assert run(day, f"--map={draft(clean)}", "--strict", text=clean).exit_code == 0
    wrong = export(["Amount Paid"], ["777", "1500", "500", "900", "300"])
    assert run(day, f"--map={draft(clean)}", text=wrong).exit_code == 1


def test_draft_keeps_the_users_choice_between_two_amounts(day, export, run, draft):
    clean = export(["決済金額"], [777, 700, 500, 900, 300])
    chosen = draft(clean, "--map=column.amount=amount")
    assert run(day, f"--map={chosen}", "--strict", text=clean).exit_code == 0
    assert run(day, "--map=column.amount=amount", "--map=watch=決済金額", text=clean).exit_code == 1
