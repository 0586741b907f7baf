"""CSV files as spreadsheets save them."""

import csv
import random

import pytest

from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.values import InputError, parse_amount

ALPHABET = 'a表,;|"#=\t\n'
COLUMNS = (
    Column("name", ("店名",), required=True),
    Column("amount", ("金額",), required=True, numeric=True),
)


def read(tmp_path, data):
    path = tmp_path / "t.csv"
    path.write_bytes(data)
    return [(r.line, r["name"], r.parse("amount", parse_amount)) for r in CsvTable(path, COLUMNS)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp932"])
@pytest.mark.parametrize("separator", ",\t;|")
def test_csv_export_with_title_and_total_rows_is_read(tmp_path, encoding, separator):
    text = '"売上" 一覧\r\n\r\n'
    text += '金額（円）@ ＮＡＭＥ@\r\n"￥1,080"@"髙\r\n表"@\r\n@@\r\n5@="01"\r\n合計@2'
    data = text.replace("@", separator).encode(encoding)
    assert read(tmp_path, data) == [(4, "髙\n表", 1080), (7, "01", 5)]


def test_cp932_encoding_is_detected_in_a_file_with_a_long_ascii_prefix(tmp_path):
    data = b"name,amount\n" + (b"a" * 1000 + b",1\n") * 99 + "店,2".encode("cp932")
    assert read(tmp_path, data)[-1] == (101, "店", 2)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no header row"),
        ("name,price\na,1", "columns: amount or 金額; line 1 has 'name', 'price'"),
        ("name,amount,金額", "line 1: .* both name"),
        ("name,amount\na,1,080", "line 2: expected 2 cells, not 3"),
        ("name,amount,memo\na,¥1,080,", "line 2: expected 3 cells, not 4"),
        ("name,amount\na", "line 2: expected 2 cells, not 1"),
        ('name,amount\n"a,1\nb,2', "line 2: .*quotes"),
        ("name,amount\n\na,x", "t.csv: line 3: amount: expected"),
        ("PK\x03\x04", "save it as CSV"),
    ],
)
def test_csv_error_names_its_cause(tmp_path, text, message):
    with pytest.raises(InputError, match=message):
        read(tmp_path, text.encode())


@pytest.mark.soak(ci=True)
def test_random_csv_round_trips_and_a_corrupt_byte_raises_only_input_errors(tmp_path):
    draw, path, errors = random.Random(1), tmp_path / "t.csv", []
    for _ in range(100):
        rows = [(f"<{''.join(draw.choices(ALPHABET, k=6))}>", n) for n in range(3)]
        with path.open("w", encoding=draw.choice(["utf-8", "utf-16", "cp932"]), newline="") as file:
            csv.writer(file, delimiter=draw.choice(",\t;|")).writerows([("店名", "金額"), *rows])
        data = bytearray(path.read_bytes())
        assert [each[1:] for each in read(tmp_path, data)] == rows
        data[draw.randrange(len(data))] = draw.randrange(256)
        try:
            read(tmp_path, data)
        except InputError as error:
            errors.append(str(error))
    assert errors
    assert all(each.startswith(str(path)) for each in errors)


def test_total_rows_are_available_in_their_place(tmp_path):
    path = tmp_path / "day.csv"
    path.write_text("amount,note\n100,a\n合計,100\n200,b\n", encoding="utf-8")
    table = CsvTable(path, [Column("amount", required=True, numeric=True), Column("note")])
    rows = [(row.line, row.skipped, row.values[1]) for row in table.rows_and_totals()]
    assert rows == [(2, "", "a"), (3, "total", "100"), (4, "", "b")]
    assert [row.line for row in table] == [2, 4]
