"""Random layouts and odd rows, and a way to read a table with and without its fast path."""

import csv
import io
from contextlib import contextmanager
from unittest import mock

from deploy.inputs.tables.chunks import Chunk
from deploy.inputs.tables.csv_table import CsvTable
from deploy.inputs.tables.plain_rows import PlainRows
from deploy.inputs.values import InputError

ODD_CELLS = (
    *("", "0", "-5", "500", "000", "1,200", "▲300", "１２００", "1.5", "100000000", "9" * 13),
    *("合計", "小計", "Total", "山田会計", "〃", "a\ufffd", "# note", "以上", "T", "END", "9"),
    *('="012"', " x ", "a\nb", "\n,,,,,,,,,,,,,,", "x" * 150, "4.97E+12", "4111111111111111"),
    *("25:00", "9:00:60", "23:59:59", "2026/12/27", "2026-12-26 09:00", "2026-02-30 09:00:05"),
    *("refund", "void", "balance", "advice", "fee", "chargeback", "NG", "USD", "現金", "'T1", "51"),
)
EXTRA_COLUMNS = {
    "メモ": lambda n: "" if n % 7 else f"discount {n}",
    "店舗名": lambda n: f"東京{n % 3}号店",
    "レコード区分": lambda n: "D",
    "status": lambda n: "OK",
    "day": lambda n: "12/26",
    "": lambda n: "",
}


def write_table(path, rng, rows, amount, *, is_spoilt):
    """Write rows, given as dicts, with more columns in any order. `amount` is a heading.

    Returns the rules that those columns need.
    """
    extra = {name: each for name, each in EXTRA_COLUMNS.items() if rng.random() < 0.4}
    rows = [row | {name: each(n) for name, each in extra.items()} for n, row in enumerate(rows)]
    headings = rng.sample(list(rows[0]), len(rows[0]))
    lines = [[str(row[each]) for each in headings] for row in rows]
    for _ in range(rng.randint(1, 3) if is_spoilt else 0):
        spoil(rng, lines, headings, headings.index(amount))
    text = io.StringIO()
    csv.writer(text, delimiter=rng.choice(",,\t")).writerows([headings, *lines])
    ending = rng.choice(["", "", "", "", "\x1a", '"open']) if is_spoilt else ""
    path.write_bytes((text.getvalue() + ending).encode())
    return [f"ignore.column={name}" for name in extra if name]


def spoil(rng, lines, headings, amount_at):
    """Change a cell, or add a line that may not be data."""
    at = rng.choice([rng.randrange(len(lines)), rng.randrange(len(lines)), len(lines) - 1])
    row = lines[at]
    if len(row) != len(headings):
        return
    column = rng.randrange(len(row))
    if rng.random() < 0.6:
        row[column] = rng.choice(ODD_CELLS)
        return
    blank = [""] * len(row)
    amounts = ("".join(each[amount_at : amount_at + 1]) for each in lines[: at + 1])
    total = list(rng.choice([row, blank]))
    total[column] = rng.choice(["小計", "Total", "END", total[column]])
    total[amount_at] = str(sum(int(each) for each in amounts if each.lstrip("-").isdigit()))
    split = [*row[:amount_at], "12", "800", *row[amount_at + 2 :]]
    comment = [*blank[:column], "# note", *blank[column + 1 :]]
    odd = [[], blank, headings, row, row[:-1], [*row, "x"], ["9", *blank[1:]], split, comment]
    lines.insert(at + 1, list(rng.choice([*odd, total, total, total])))


@contextmanager
def recording(owner, name):
    """Record the calls of a method, which still runs."""
    with mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)) as method:
        yield method


def read_both_ways(read):
    """Assert that chunks change no result or error. Return it, and how many rows were plain."""

    def attempt():
        try:
            return read()
        except InputError as problem:
            return str(problem)

    with recording(CsvTable, "_accept") as accept:
        with mock.patch.object(PlainRows, "_select", return_value=Chunk([], [], {})):
            expected = attempt()
        assert not accept.called
        assert attempt() == expected
    return expected, sum(len(call.args[1].lines) for call in accept.call_args_list)
