"""Excel workbooks, read as tables."""

import gzip
import random
import re
import zipfile
from datetime import date, datetime, time, timedelta

import openpyxl
import pytest

from deploy.inputs.tables import workbook, xlsx_archive
from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.tables.number_formats import NumberFormat
from deploy.inputs.tables.records import BrokenCell
from deploy.inputs.values import InputError
from tests.deploy.inputs.unread import ignoring_the_rest

COLUMNS = (
    Column("name", required=True),
    Column("amount", required=True, numeric=True),
)
HEADER = ["name", "amount"]
BOOK, RELATIONS = "xl/workbook.xml", "xl/_rels/workbook.xml.rels"
SHEET = "xl/worksheets/sheet1.xml"


@pytest.fixture
def save(tmp_path):
    def save(*rows, edit=lambda sheet: None):
        book = openpyxl.Workbook()
        for row in (HEADER, *rows):
            book.active.append(row)
        edit(book.active)
        book.save(tmp_path / "t.xlsx")
        return share_texts(tmp_path / "t.xlsx")

    return save


def share_texts(path):
    """Move the texts that openpyxl writes inline to a part of their own, as Excel does."""
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    texts = []

    def share(found):
        texts.append(f"<si>{found[1]}</si>")
        return f't="s"><v>{len(texts) - 1}</v>'

    parts[SHEET] = re.sub(r't="inlineStr"><is>(.*?)</is>', share, parts[SHEET])
    if texts:
        parts["xl/sharedStrings.xml"] = f"<sst>{''.join(texts)}</sst>"
        relation = '<Relationship Id="t" Type="/sharedStrings" Target="sharedStrings.xml"/>'
        parts[RELATIONS] = parts[RELATIONS].replace(
            "<Relationship ", f"{relation}<Relationship ", 1
        )
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return path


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


@pytest.mark.soak(ci=True)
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
        (12800, '"¥"#,##0', "¥12800"),
        (0.1 + 0.2, "General", "0.3"),
        (123, "000000", "000123"),
        (300000001, "00\\-0000\\-0000", "03-0000-0001"),
        (7, '"T"000', "T007"),
        (1234, "\\T\\-000", "T-1234"),
        (5, '0"分"', "5分"),
        (1.5, '0.0\\ "min"', "1.5 min"),
        (120, '0"件/分"', "120件/分"),
        (12, '#,##0"千円"', "12千円"),
        (12000, '#,##0,"千円"', "12000円"),
        (1, '"M42-"00', "M42-01"),
        (1, '0000"-A"', "0001-A"),
        (1, "000000_ ;[Red]\\-000000\\ ", "000001"),
        (11, "#0000", "0011"),
        (7, '"No."General', "No.7"),
        ("07", '"T"@', "T07"),
        (1234567, "[<=999]000;000\\-0000", "123-4567"),
        (12, "[<=999]000;000\\-0000", "012"),
        (2, '[=1]"売上";[=2]"返品";General', "返品"),
        (100005, '00":"00":"00', "10:00:05"),
        (0.25, "0%", "25%"),
        (100, "[$$-409]#,##0.00", "$100"),
        (-500, '#,##0;[Red]"▲"#,##0', "-500"),
        (0, '_ * #,##0_ ;_ * \\-#,##0_ ;_ * "-"??_ ;_ @_ ', "0"),
        (datetime(2026, 12, 25, 9), 'yyyy-mm-dd"T"hh:mm:ss"Z"', "2026-12-25 09:00:00 Z"),
        (time(9, 0), 'h:mm" UTC"', "09:00 UTC"),
        (time(9, 0), 'h"時"mm"分"', "09:00"),
        (time(13, 0), "[$-409]h:mm\\ AM/PM;@", "13:00"),
        (date(2026, 12, 25), "yyyy/m/d\\(aaa\\)", "2026-12-25"),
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
    table = CsvTable(patch(path, b"<f>2*3</f><v />", b"<f>2*3</f><v>6</v>"), COLUMNS)
    assert [row["amount"] for row in table] == ["6"]
    assert "may be out of date" in table.summary().warnings[0]


def test_formula_result_of_zero_is_refused_if_the_workbook_asks_for_recalculation(save):
    path = patch(save(["a", "=2*3"]), b"<v />", b"<v>0</v>")
    with pytest.raises(InputError, match=r"line 2: amount: .*formula without a saved result"):
        read(path)
    table = CsvTable(patch(path, b'fullCalcOnLoad="1"', b"", BOOK), COLUMNS)
    assert ([row["amount"] for row in table], table.summary().warnings) == (["0"], [])


def test_excel_error_cell_is_refused_only_in_a_column_that_is_read(save):
    path = save(["a", 1, "#N/A"])
    (row,) = ignoring_the_rest(lambda mapping: list(CsvTable(path, COLUMNS, mapping)))
    assert row.cells == {"name": "a", "amount": "1"}
    with pytest.raises(InputError, match="line 2: name: the cell holds the error #N/A"):
        read(save(["#N/A", 1]))


def test_merged_excel_cell_applies_to_each_of_its_rows(save):
    path = save(["a", 1], [None, 2], [None, 4], edit=lambda sheet: sheet.merge_cells("A2:A3"))
    assert read(path) == [("a", "1"), ("a", "2"), ("", "4")]


def test_merged_cell_in_an_amount_column_is_refused(save):
    with pytest.raises(InputError, match="line 3: amount: a merged number"):
        read(save(["a", 1], ["b"], edit=lambda sheet: sheet.merge_cells("B2:B3")))


def test_hidden_worksheet_row_is_read_with_a_warning(save):
    path = save(["a", 1], ["b", 2], edit=lambda s: setattr(s.row_dimensions[3], "hidden", True))
    table = CsvTable(path, COLUMNS)
    assert len(list(table)) == 2
    assert table.summary().warnings == ["line 3: a hidden row is read like any other"]


def test_worksheet_must_be_named_if_several_have_the_expected_columns(save):
    def add_sheets(sheet, state):
        sheet.parent.create_sheet("Cover", 0).append(["Sales"])
        other = sheet.parent.create_sheet("12月")
        other.append(HEADER)
        other.append(["b", 2])
        other.sheet_state = state

    with pytest.raises(InputError, match=r"'Sheet', '12月' \(hidden\)"):
        read(save(["a", 1], edit=lambda sheet: add_sheets(sheet, "hidden")))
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


@pytest.mark.parametrize(
    ("module", "limit", "message"),
    [
        (workbook, "MAX_ROWS", "more than 2 rows"),
        (workbook, "MAX_CELLS", "more than 2 cells"),
        (workbook, "MAX_MERGES", "more than 2 merged ranges"),
        (xlsx_archive, "MAX_SHEET_BYTES", "more than 2 bytes when decompressed"),
        (xlsx_archive, "MAX_TEXT_BYTES", "more than 2 bytes when decompressed"),
        (xlsx_archive, "MAX_TEXTS", "more than 2 shared texts"),
        (xlsx_archive, "MAX_PARTS", "more than 2 parts"),
    ],
)
def test_workbook_past_a_limit_is_refused_before_any_row_is_read(
    save, monkeypatch, module, limit, message
):
    path = save(["a", 1], ["b", 2], edit=lambda s: [s.merge_cells(f"{e}2:{e}3") for e in "CDE"])
    monkeypatch.setattr(module, limit, 2)
    with pytest.raises(InputError, match=message):
        CsvTable(path, COLUMNS)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b'<c r="B2"', b'<c r="XFE2"', "more than 16,384 columns"),
        (b'<c r="B2"', b"<a>" * 2**21 + b'<c r="B2"', "a row or text of more than"),
        (b'<c r="B2"', b'<c r="A2"', "out of order"),
        (b'<row r="2"', b'<row r="1"', "has row 1 after 1"),
        (b't="s"><v>2<', b't="s"><v>-1<', "is damaged"),
        (b"<v>1</v></c></row></sheetData>", b"<v>nan</v></c></row></sheetData>", "#NUM!"),
    ],
    ids=range(6),
)
def test_malformed_worksheet_is_refused(save, old, new, message):
    with pytest.raises(InputError, match=message):
        read(patch(save(["a", 1]), old, new))


@pytest.mark.parametrize(
    ("pattern", "new"),
    [
        (
            r"schemas.openxmlformats.org/(spreadsheetml|officeDocument)/2006/",
            r"purl.oclc.org/ooxml/\1/",
        ),
        (r"<fill><patternFill ?/></fill>", "<fill/>"),
        (r'<family val="2"', '<family val="34" unknown="1"'),
        (r' r="[A-Z]*\d+"', ""),
        (r'<dimension ref="[^"]*"', '<dimension ref="A1:XFD1048576"'),
        (r"<t>a</t>", "<r><t>_x0061_</t></r><rPh><t>エー</t></rPh>"),
        (r'<c r="A2" t="s"><v>2</v>', '<c r="A2" t="inlineStr"><is><t>a</t></is>'),
    ],
    ids=["strict", "fill", "font", "references", "dimension", "phonetic", "inline"],
)
def test_workbook_of_another_program_is_read(save, pattern, new):
    path = save(["a", 1], ["b", 2])
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    assert any(re.search(pattern, each) for each in parts.values())
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, re.sub(pattern, new, text))
    assert read(path) == [("a", "1"), ("b", "2")]


@pytest.mark.parametrize(("iso_dates", "year"), [(True, 1899), (False, 1904)])
def test_dates_are_read_from_iso_text_and_from_the_1904_system(save, iso_dates, year):
    def edit(sheet):
        sheet.parent.iso_dates = iso_dates
        sheet.parent.epoch = datetime(1904, 1, 1) if year == 1904 else datetime(1899, 12, 30)

    path = save([datetime(2026, 12, 25, 9, 5, 7), 1], [time(9, 30), 2], edit=edit)
    assert read(path) == [("2026-12-25 09:05:07", "1"), ("09:30:00", "2")]


def test_rows_are_whole_across_the_chunks_in_which_a_sheet_is_parsed(save):
    rows = [(f"店{number}", str(number)) for number in range(1, 1500)]
    assert read(save(*((name, int(amount)) for name, amount in rows))) == rows


def test_random_number_format_never_changes_or_drops_the_stored_value():
    draw = random.Random(1)
    tokens = [*'0#?,.;%@-/ ¥hmsE"[]_*\\', '"円"', "[Red]", "[>5]", "[$$-409]", "E+", "General"]
    for _ in range(3000):
        code = "".join(draw.choices(tokens, k=draw.randrange(8)))
        stored = draw.choice(["0", "7", "-12", "1234.5", "46381.25"])
        cell = NumberFormat(code, date(1899, 12, 30)).show_number(stored)
        assert isinstance(cell, BrokenCell) or getattr(cell, "stored", cell) == stored, code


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
