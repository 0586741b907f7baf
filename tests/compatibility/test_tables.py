"""A table that a release read correctly gives the same result with its drafted mapping."""

import csv
import json
import tomllib
from pathlib import Path

import openpyxl
import pytest
from click.testing import CliRunner

from deploy.inputs.tables.mapping import read_mapping
from deploy.reconciliation.comparison import open_reconciliation
from deploy.reconciliation.model import Category
from loadtest.cli.validate.command import validate

TABLES = tomllib.loads(Path(__file__).with_name("tables.toml").read_text(encoding="utf-8"))


def write_table(folder, table):
    if "csv" in table:
        (folder / "t.csv").write_text(table["csv"], encoding="utf-8")
        return folder / "t.csv"
    book = openpyxl.Workbook(write_only=True)
    for text in table["sheets"]:
        sheet = book.create_sheet()
        for row in csv.reader(text.splitlines()):
            sheet.append(row)
    book.save(folder / "t.xlsx")
    return folder / "t.xlsx"


@pytest.mark.parametrize("name", TABLES)
def test_table_keeps_its_result(tmp_path, name):
    path, expected = write_table(tmp_path, TABLES[name]), TABLES[name]["result"]
    rules = str(tmp_path / "rules.toml")
    decisions = [f"--map={rule}" for rule in TABLES[name].get("rules", [])]
    done = CliRunner().invoke(validate, [str(path), "--json", "--write-map", rules, *decisions])
    (result,) = json.loads(done.stdout)
    assert result["valid"], result["message"]
    found = {"kind": result["kind"], **result["summary"]}
    assert {key: found[key] for key in expected} == expected
    if result["kind"] == "daily":
        with open_reconciliation(path, read_mapping([rules])) as opened:
            assert list(opened.read_findings(Category.UNREAD_PART)) == []
