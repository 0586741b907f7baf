"""A mapping drafted from one clean day accepts other clean days, and no changed cell."""

import json
import random
import tomllib

import pytest
import tomlkit

from deploy.inputs.tables import column_batch
from deploy.inputs.tables.mapping import read_mapping
from node.ledger.commands import Type
from node.ledger.horizon import add_days
from tests.deploy.reconciliation.trading_day import HEADER, TradingDay, format_csv, trade

READ = HEADER.split(",")
CREDITS = ("REFUND", "VOID", "REVERSAL")
MISLEADING_HEADINGS = (
    *(
        "Status",
        "取引ステータス",
        "Settled Amount",
        "確定金額",
        "Currency",
        "Error Code",
        "approved",
    ),
    *("Chargeback", "取消フラグ", "Debit/Credit", "State", "備考", "Ref No.", "a=b", "x"),
)


def describe(rng, row, number):
    """Return a processor's further cells for a row: those that allow a rule, and the others."""
    kind, amount, is_approved = row["type"], int(row["amount"]), row["response_code"] == "00"
    sign = -1 if kind in CREDITS else 1
    declarable = {
        "currency": "JPY",
        "direction": ("DR" if kind in CREDITS else "CR") if is_approved else "",
        "state": rng.choice(["一括", "分割"]) if is_approved else "xx",
        "settled": f"{sign * amount:,}.00" if is_approved else "0",
        "copy": row["rrn"],
        "chargeback": "",
    }
    free = {
        "fee": str(amount * 3 // 100),
        "batch": f"B{4000 + number}",
        "payout": f"2027/01/{number + 1:02}",
        "remark": rng.choice(["declined", "失敗", "USD"]) + str(rng.random()),
    }
    return declarable, free


def write_day(rng, number):
    """Return a day with every kind of row, its file's rows, and the declarable columns."""
    day = TradingDay()
    day.date = add_days(day.date, number)
    day.ledger.now_ms += number * 86_400_000
    trade(day, rng, 12, delay_ms=500)
    for follow_up in (Type.REFUND, Type.VOID, Type.REVERSAL) * 2:
        amount = rng.randrange(100, 9000)
        day.pay(follow_up, amount, of=day.pay(amount=amount))
    for amount in rng.sample(range(100, 9000), 6):
        day.pay(Type.CAPTURE, amount, of=day.pay(Type.AUTHORISE, amount))
    rows = [dict(zip(READ, row, strict=True)) for row in day.rows()]
    for stan in range(2):
        declined = {"rrn": f"0000FFFF000{stan}", "original_rrn": "", "response_code": "51"}
        rows.append(rows[0] | declined | {"type": "SALE"})
    for row in rows:
        declarable, free = describe(rng, row, number)
        row |= declarable | free
    return day, rows, list(declarable)


def change(rng, name, row):
    """Return another value for a cell, of the form that its column has."""
    text = row[name]
    if name in ("rrn", "original_rrn", "copy"):
        return "0000EEEE0A0A"
    if name == "processed_at":
        return rng.choice(["", "soon", f"2019{text[4:]}", f"2099{text[4:]}"])
    others = {
        "type": ["SALE", "REFUND", "CAPTURE", "FEE"],
        "amount": [str(int(row["amount"]) + 1), f"{row['amount']}0"],
        "response_code": ["05", ""],
        "merchant": ["SHOP-77", ""],
        "terminal": ["T9", ""],
        "business_date": ["20190101", str(add_days(int(row["business_date"]), 1))],
        "currency": ["USD", ""],
        "direction": ["CR", "DR"],
        "state": ["whatever", "xx" if row["response_code"] == "00" else "一括"],
        "settled": ["", "7", text[1:] if text.startswith("-") else f"-{text}1"],
        "chargeback": ["1"],
    }
    return rng.choice([each for each in others[name] if each != text])


def rename_columns(path, renamed):
    """Give the columns of a draft other headings, which must mean nothing to a reader."""
    text = json.dumps(tomllib.loads(path.read_text()))
    for name, heading in renamed.items():
        text = text.replace(f'"{name}"', f'"{heading}"')
    path.write_text(tomlkit.dumps(json.loads(text)), encoding="utf-8")


def is_checked(name, row):
    """Whether a cell that is read can matter. The guide's limits name those that cannot."""
    if name == "original_rrn":
        return bool(row[name])
    if name == "processed_at":  # a follow-up may have waited in a queue
        return row["type"] in ("SALE", "AUTHORISE")
    return name != "approval_code"


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.soak(ci=True)) for seed in range(1, 4))]
)
def test_draft_accepts_nine_clean_days_and_no_changed_cell(run, draft, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(column_batch, "_BATCH_CELLS", rng.randrange(50, 500))
    day, rows, declarable = write_day(rng, 0)
    header = ",".join(rows[0])
    decisions = "expect.state=一括", "expect.state=分割", "when.declined.expect.state=xx"
    text = format_csv([row.values() for row in rows], header)
    mapping = draft(text, *(f"--map={rule}" for rule in decisions))
    if seed % 2:
        headings = rng.sample(MISLEADING_HEADINGS, len(rows[0]) - len(READ))
        header = ",".join([*READ, *headings])
        renamed = dict(zip(list(rows[0])[len(READ) :], headings, strict=True))
        rename_columns(mapping, renamed)

    def to_text(rows):
        return format_csv([row.values() for row in rows], header)

    options = "--map", str(mapping)
    for number in range(1, 10):
        day, rows, _ = write_day(rng, number)
        done = run(day, *options, "--date", str(day.date), text=to_text(rows))
        assert (done.exit_code, done.stderr) == (0, ""), done.output

    # Kessai's reversal of a timeout and the charge that it cancels have no approved record.
    cancelled = {row["rrn"] for row in rows if row["rrn"] == row["original_rrn"]}
    booked = [row for row in rows if row["response_code"] == "00" and row["rrn"] not in cancelled]
    for name in (*READ, *declarable) * (4 if seed else 1):
        candidates = [row for row in booked if name in declarable or is_checked(name, row)]
        if not candidates:
            continue
        row = rng.choice(candidates)
        changed = [each | {name: change(rng, name, row)} if each is row else each for each in rows]
        done = run(day, *options, "--date", str(day.date), text=to_text(changed))
        assert done.exit_code, (name, row, done.output)


def with_cells(day, heading, cells):
    """Return the day's file with further columns."""
    rows = [[*row, *e.split(",")] for row, e in zip(day.rows(), cells.split("|"), strict=True)]
    return format_csv(rows, f"{HEADER},{heading}")


@pytest.fixture
def shop(day):
    """Sales of 777, 1,000 and 500 yen, and refunds of 300 and 200."""
    sales = day.pay(), day.pay(amount=500)
    for sale, amount in zip(sales, (300, 200), strict=True):
        day.pay(Type.REFUND, amount, of=sale)
    return day


@pytest.mark.parametrize(
    ("rules", "clean", "wrong"),
    [
        ("expect.c=JPY", "JPY|jpy|ＪＰＹ|JPY|JPY", "JPY|JPY||JPY|JPY"),
        ("expect.c=declined expect.c=", "declined||||", "declined|ok|||"),
        ("expect.c=CR when.refund.expect.c=DR", "CR|CR|CR|DR|DR", "CR|DR|CR|DR|DR"),
        ("expect.c=CR when.refund.expect.c=DR", "CR|CR|CR|DR|DR", "CR|CR|CR|DR|CR"),
        ("when.sale.expect.c=1", "1|1|1|7|8", "1|0|1|7|8"),
        ("same.amount=c", "777|¥1000|500.00|-300|-200", "777|1000|-500|-300|-200"),
        ("same.amount=c", "777|1000|500|300|200", "777|1000|500|300|-200"),
        ("same.amount=c", "777|1000|500|300|200", "777||500|300|200"),
        ("same.amount=c when.refund.ignore.column=c", "777|1000|500|1000|", "777|1001|500|1000|"),
    ],
)
def test_row_that_breaks_a_rule_is_a_finding(shop, run, listed, rules, clean, wrong):
    options = [f"--map={rule}" for rule in rules.split()]
    done = run(shop, *options, text=with_cells(shop, "c", clean))
    assert (done.exit_code, done.stderr) == (0, "")
    assert "'c'" in done.stdout.partition("Not compared")[0]
    ((category, *_),) = listed(shop, *options, text=with_cells(shop, "c", wrong))
    assert category == "cell_differs"


def test_finding_names_the_rule_that_allows_the_value(shop, run):
    text, rule = with_cells(shop, "c", "A|A|B|A|A"), "expect.c=B"
    assert f"line 4: 'c' is 'B', not 'A' (if it means the same, add --map {rule}, " in (
        run(shop, "--map=expect.c=A", text=text).stdout
    )
    assert run(shop, "--map=expect.c=A", f"--map={rule}", text=text).exit_code == 0


@pytest.mark.parametrize(
    ("rule", "cause"),
    [
        ("expect.d=A", "no column is headed 'd'"),
        ("same.c=c", "names one column twice"),
        ("same.amount=", "expected a rule such as same."),
        ("when.sales.expect.c=A", "did you mean 'sale'"),
        ("when.sale.keep.c=A", "expect, same or ignore.column"),
        ("compare=amount", "expected one of rrn"),
    ],
)
def test_wrong_declaration_is_refused(shop, run, rule, cause):
    done = run(shop, f"--map={rule}", text=with_cells(shop, "c", "A|A|A|A|A"))
    assert (done.exit_code, cause in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize("rule", ["expect.c=A", "same.amount=c"])
def test_column_cannot_be_both_ignored_and_declared(shop, run, rule):
    text = with_cells(shop, "c", "A|A|A|A|A")
    done = run(shop, f"--map={rule}", "--map=ignore.column=c", text=text)
    assert (done.exit_code, "both ignored and declared" in done.stderr) == (2, True)


def test_draft_declares_what_it_can_and_keeps_given_rules(shop, draft):
    cells = "JPY,777,417,a|JPY,1000,417,b|JPY,500,417,c|JPY,-300,417,d|JPY,-200,417,e"
    rules = tomllib.loads(draft(with_cells(shop, "a,b,batch,memo", cells)).read_text())
    assert (rules["expect"], rules["same"]) == ({"a": "JPY"}, {"amount": "b"})
    assert rules["ignore"] == {"column": ["batch", "memo"]}
    given = "--map=when.refund.expect.a=JPY", "--map=same.amount=b", "--map=ignore.column=d"
    rules = read_mapping([str(draft(with_cells(shop, "a,b,c,d", cells), *given))]).list_rules()
    assert {each.removeprefix("--map=") for each in given} <= set(rules)


def test_acquirers_own_terminal_numbers_are_not_compared(shop, run):
    rows = shop.rows()
    for row in rows:
        row[READ.index("terminal")] = "4900000000001"
    done = run(shop, "--map=compare=terminal", text=format_csv(rows))
    assert (done.exit_code, "terminal is not compared" in done.stderr) == (0, True)
    assert "'terminal'" in done.stdout.splitlines()[0].partition("Not compared")[2]
