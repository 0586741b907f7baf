"""A daily file that a release judged correctly keeps its answer with its drafted mapping.

A file that differs may instead be refused until the user decides about its column.
"""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.tables.unruled_parts import UnruledPartsError
from deploy.reconciliation.comparison import Period, open_reconciliation
from loadtest.cli.validate.command import validate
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
    rules = str(tmp_path / "rules.toml")
    decisions = [f"--map={rule}" for rule in case.get("rules", [])]
    CliRunner().invoke(validate, [str(path), "--write-map", rules, *decisions])
    try:
        with open_reconciliation(path, read_mapping([rules])) as opened:
            agrees = opened.compare(day.export(), Period(), "", ["cards"]).agrees
    except UnruledPartsError:
        agrees = False
    assert agrees == (answer == "agrees")
