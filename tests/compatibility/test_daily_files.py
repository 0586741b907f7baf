"""A daily file that a release judged correctly keeps its answer, also if that is "differs"."""

import tomllib
from pathlib import Path

import pytest

from deploy.reconciliation.comparison import Period, open_reconciliation
from node.ledger.commands import Type
from tests.deploy.reconciliation.trading_day import HEADER, TradingDay, format_csv

FILES = tomllib.loads(Path(__file__).with_name("daily_files.toml").read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("answer", "name"), [(answer, name) for answer, files in FILES.items() for name in files]
)
def test_daily_file_keeps_its_answer(tmp_path, answer, name):
    case, day = FILES[answer][name], TradingDay()
    _, sale, _ = (day.pay(amount=amount) for amount in (777, 1000, 500))
    day.pay(Type.REFUND, 300, of=sale)
    rows = [HEADER.split(","), *day.rows()]
    if "column" in case:
        rows = [[*row, cell] for row, cell in zip(rows, case["column"].split("|"), strict=True)]
    else:
        for row in rows[1:]:
            row[rows[0].index("merchant")] = case["merchant"]
    path = tmp_path / "daily.csv"
    path.write_text(format_csv(rows[1:], ",".join(rows[0])), encoding="utf-8")
    with open_reconciliation(path) as opened:
        summary = opened.compare(day.export(), Period(), "", ["cards"])
    assert summary.agrees == (answer == "agrees")
