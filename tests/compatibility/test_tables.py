"""A table that a release read correctly gives the same result with no option."""

import csv
import json
import tomllib
from pathlib import Path

import openpyxl
import pytest
from click.testing import CliRunner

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
    (result,) = json.loads(CliRunner().invoke(validate, [str(path), "--json"]).stdout)
    assert result["valid"], result["message"]
    found = {"kind": result["kind"], **result["summary"]}
    assert {key: found[key] for key in expected} == expected
    if result["kind"] == "daily":
        with open_reconciliation(path) as opened:
            assert list(opened.read_findings(Category.UNREAD_PART)) == []
