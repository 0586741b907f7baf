"""Excel workbooks, read as tables."""

import gzip
import random
import zipfile
from datetime import date, datetime, time, timedelta

import openpyxl
import pytest

from deploy.inputs import csv_table, workbook
from deploy.inputs.csv_table import Column, CsvTable
from deploy.inputs.values import InputError

COLUMNS = (
    Column("name", required=True, free_text=True),
    Column("amount", required=True, numeric=True),
)
HEADER = ["name", "amount"]
SHEET = "xl/worksheets/sheet1.xml"


@pytest.fixture
def save(tmp_path):
    def save(*rows, edit=lambda sheet: None):
        book = openpyxl.Workbook()
        for row in (HEADER, *rows):
            book.active.append(row)
        edit(book.active)
        book.save(tmp_path / "t.xlsx")
        return tmp_path / "t.xlsx"

    return save


def read(path):
    return [(row["name"], row["amount"]) for row in CsvTable(path, COLUMNS)]


def patch(path, old, new, part=SHEET):
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name) for name in archive.namelist()}
    assert old in parts[part]
    parts[part] = parts[part].replace(old, new, 1)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in parts.items():
            archive.writestr(name, data)
    return path


@pytest.mark.parametrize(
    ("value", "form", "text"),
    [
        (datetime(2026, 12, 25, 9, 5, 7), "m/d/yy h:mm", "2026-12-25 09:05:07"),
        (datetime(2026, 12, 25, 0, 0), "m/d/yy h:mm", "2026-12-25 00:00"),
        (date(2026, 12, 25), '[$-411]ggge"年"m"月"d"日"', "2026-12-25"),
        (time(9, 0), "h:mm:ss", "09:00:00"),
        (time(9, 0, 1, 250_000), "mm:ss.0", "09:00:01.250"),
        (timedelta(hours=25), "[h]:mm", "25:00"),
        (1.0, "h:mm", "24:00"),
        (12800, '"¥"#,##0', "12800"),
        (0.1 + 0.2, "General", "0.3"),
        (123, "000000", "000123"),
        (300000001, "00\\-0000\\-0000", "03-0000-0001"),
        (7, '"T"000', "T007"),
        (1234, "\\T\\-000", "T-1234"),
        (5, '0"分"', "5分"),
        (1.5, '0.0\\ "min"', "1.5min"),
        (120, '0"件/分"', "120件/分"),
        (12, '#,##0"千円"', "12千円"),
        (12000, '#,##0,"千円"', "12000"),
        (4970000000001, "General", "4970000000001"),
        (10**16, "General", "1.00000E+16"),
    ],
)
def test_formatted_excel_cell_is_read_as_text_without_losing_its_value(save, value, form, text):
    path = save([value, 1], edit=lambda sheet: setattr(sheet["A2"], "number_format", form))
    assert read(path) == [(text, "1")]


def test_cell_with_a_japanese_built_in_date_format_is_read_as_a_date(save):
    path = save([46381, 1], edit=lambda sheet: setattr(sheet["A2"], "number_format", "0.00"))
    patch(path, b'numFmtId="2"', b'numFmtId="31"', "xl/styles.xml")
    assert read(path) == [("2026-12-25", "1")]


def test_excel_formula_cell_is_read_from_its_saved_result(save):
    path = save(["a", "=2*3"])
    with pytest.raises(InputError, match=r"line 2: amount: .*formula without a saved result"):
        read(path)
    assert read(patch(path, b"<f>2*3</f><v />", b"<f>2*3</f><v>6</v>")) == [("a", "6")]


def test_excel_error_cell_is_refused_only_in_a_column_that_is_read(save):
    assert read(save(["a", 1, "#N/A"])) == [("a", "1")]
    with pytest.raises(InputError, match="line 2: name: the cell holds the error #N/A"):
        read(save(["#N/A", 1]))


def test_merged_excel_cell_applies_to_each_of_its_rows(save):
    path = save(["a", 1], [None, 2], [None, 3], edit=lambda sheet: sheet.merge_cells("A2:A3"))
    assert read(path) == [("a", "1"), ("a", "2"), ("", "3")]


def test_merged_cell_in_an_amount_column_is_refused(save):
    with pytest.raises(InputError, match="line 3: amount: a merged number"):
        read(save(["a", 1], ["b"], edit=lambda sheet: sheet.merge_cells("B2:B3")))


def test_hidden_worksheet_row_is_read_with_a_warning(save):
    path = save(["a", 1], ["b", 2], edit=lambda s: setattr(s.row_dimensions[3], "hidden", True))
    table = CsvTable(path, COLUMNS)
    assert len(list(table)) == 2
    assert table.summary().warnings == ["line 3: a hidden row is read like any other"]


def test_worksheet_must_be_named_if_several_visible_ones_have_the_expected_columns(save):
    def add_sheets(sheet, state):
        sheet.parent.create_sheet("Cover", 0).append(["Sales"])
        other = sheet.parent.create_sheet("12月")
        other.append(HEADER)
        other.append(["b", 2])
        other.sheet_state = state

    assert read(save(["a", 1], edit=lambda sheet: add_sheets(sheet, "hidden"))) == [("a", "1")]
    path = save(["a", 1], edit=lambda sheet: add_sheets(sheet, "visible"))
    with pytest.raises(InputError, match=r"'Sheet', '12月' .* 't.xlsx#Sheet'"):
        read(path)
    assert read(path.with_name("t.xlsx#12月")) == [("b", "2")]
    with pytest.raises(InputError, match="has no sheet '1月'"):
        read(path.with_name("t.xlsx#1月"))


def test_worksheet_rows_beyond_the_declared_dimension_are_read(save):
    assert len(read(patch(save(["a", 1], ["b", 2]), b'ref="A1:B3"', b'ref="A1"'))) == 2


def test_workbook_is_refused_if_a_zip_member_exceeds_its_decompressed_size_limit(save):
    path = patch(save(["a", 1]), b"<fonts", b" " * 2**24 + b"<fonts", "xl/styles.xml")
    with pytest.raises(InputError, match=r"styles.xml' has more than 16,777,216 bytes"):
        read(path)


def test_worksheet_with_a_row_number_over_the_limit_is_refused(save, monkeypatch):
    monkeypatch.setattr(workbook, "MAX_ROWS", 100)
    with pytest.raises(InputError, match="more than 100 rows"):
        read(patch(save(["a", 1]), b'<row r="2"', b'<row r="999999999999"'))


def test_workbook_with_an_xml_entity_declaration_is_refused(save):
    with pytest.raises(InputError, match=r"is not an \.xlsx workbook"):
        read(patch(save(["a", 1]), b"<worksheet", b'<!DOCTYPE w [<!ENTITY e "e">]><worksheet'))


def test_reading_a_workbook_without_openpyxl_gives_the_install_command(save, monkeypatch):
    monkeypatch.setattr(csv_table, "find_spec", lambda name: None)
    with pytest.raises(InputError, match=r"save it as CSV.*pip install .*openpyxl"):
        read(save(["a", 1]))


def test_xls_file_is_refused_with_advice(tmp_path):
    (tmp_path / "t.xls").write_bytes(b"\xd0\xcf\x11\xe0" + bytes(99))
    with pytest.raises(InputError, match=r"old \.xls format.*save it as CSV"):
        read(tmp_path / "t.xls")


def test_damaged_workbook_is_read_correctly_or_refused(save):
    path, draw, refused = save(["a", 1]), random.Random(1), 0
    original = path.read_bytes()
    for _ in range(40):
        data = bytearray(original)
        data[draw.randrange(len(data))] ^= draw.randrange(1, 256)
        path.write_bytes(data)
        try:
            assert read(path) == [("a", "1")]
        except InputError:
            refused += 1
    assert refused


@pytest.mark.parametrize(("name", "advice"), [("t.zip", "extract"), ("t.csv.gz", "decompress")])
def test_compressed_csv_file_is_refused_with_advice(tmp_path, name, advice):
    (tmp_path / "t.csv.gz").write_bytes(gzip.compress(b"name,amount\na,1\n"))
    with zipfile.ZipFile(tmp_path / "t.zip", "w") as archive:
        archive.writestr("t.csv", "name,amount\na,1\n")
    with pytest.raises(InputError, match=advice):
        read(tmp_path / name)
