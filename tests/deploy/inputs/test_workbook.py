"""Excel workbooks, read as tables."""

import gzip
import random
import re
import zipfile
from datetime import date, datetime, time, timedelta

import openpyxl
import pytest

from deploy.inputs.tables import workbook
from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.values import InputError
from deploy.reconciliation.daily_file import DailyFile
from kessai_wire.values import JST
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.rows import ReplayFile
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
    def save(*rows, header=HEADER, edit=lambda sheet: None):
        book = openpyxl.Workbook()
        for row in (header, *rows):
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


def read(path, *rules):
    return [(row["name"], row["amount"]) for row in CsvTable(path, COLUMNS, read_mapping(rules))]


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
        (date(2026, 12, 25), '[$-411]ggge"年"m"月"d"日"', "2026-12-25"),
        (time(9, 0), "h:mm:ss", "09:00"),
        (time(9, 0, 1, 250_000), "mm:ss.0", "09:00:01.250"),
        (time(13, 0), "[$-409]h:mm\\ AM/PM;@", "13:00"),
        (timedelta(hours=25), "[h]:mm", "25:00"),
        (1.0, "h:mm", "24:00"),
        (1.25, "h:mm", "30:00"),
        (12800, '"¥"#,##0', "12800"),
        (12000, '#,##0,"千円"', "12000"),
        (123, "000000", "123"),
        ("07", '"T"@', "07"),
        (0.1 + 0.2, "General", "0.3"),
        (0.00001, "General", "0.00001"),
        (-500, '#,##0;[Red]"▲"#,##0', "-500"),
        (4970000000001, "General", "4970000000001"),
        (10**16, "General", "1.00000E+16"),
    ],
)
def test_cell_is_read_as_its_stored_value(save, value, form, text):
    path = save([value, 1], edit=lambda sheet: setattr(sheet["A2"], "number_format", form))
    assert read(path) == [(text, "1")]


def test_cell_with_a_japanese_built_in_date_format_is_read_as_a_date(save):
    path = save([46381, 1], edit=lambda sheet: setattr(sheet["A2"], "number_format", "0.00"))
    patch(path, b'numFmtId="2"', b'numFmtId="31"', "xl/styles.xml")
    assert read(path) == [("2026-12-25", "1")]


def test_excel_formula_cell_is_read_from_its_saved_result(save):
    path = save(["a", "=2*3"])
    with pytest.raises(InputError, match="formula without a saved result in cell B2"):
        read(path)
    assert read(patch(path, b"<f>2*3</f><v />", b"<f>2*3</f><v>6</v>")) == [("a", "6")]


def test_formula_result_of_zero_is_refused_if_the_workbook_asks_for_recalculation(save):
    path = patch(save(["a", "=2*3"]), b"<v />", b"<v>0</v>")
    with pytest.raises(InputError, match="formula without a saved result in cell B2"):
        read(path)
    with pytest.raises(InputError, match="save it with automatic calculation"):
        read(patch(path, b'fullCalcOnLoad="1"', b'calcMode="manual" calcOnSave="0"', BOOK))
    assert read(patch(path, b'calcMode="manual"', b"", BOOK)) == [("a", "0")]


@pytest.mark.parametrize(
    "formula", [b"<f>2*3</f>", b"<f>2*3</f><v></v>", b'<f t="shared" si="0"/>']
)
def test_formula_without_a_result_is_refused_unless_that_is_an_empty_text(save, formula):
    path = patch(save(["=2*3", 1]), b"<f>2*3</f><v />", formula)
    patch(path, b'fullCalcOnLoad="1"', b"", BOOK)
    with pytest.raises(InputError, match="formula without a saved result in cell A2"):
        read(path)
    assert read(patch(path, b'<c r="A2"', b'<c r="A2" t="str"')) == [("", "1")]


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


def test_hidden_worksheet_row_is_read(save):
    path = save(["a", 1], ["b", 2], edit=lambda s: setattr(s.row_dimensions[3], "hidden", True))
    assert read(path) == [("a", "1"), ("b", "2")]


def test_table_away_from_the_first_cell_keeps_its_row_numbers_and_merged_cells(save):
    def move(sheet):
        sheet.move_range("A1:B3", rows=3, cols=2)
        sheet.merge_cells("C5:C6")

    table = CsvTable(save(["a", 1], [None, 2], edit=move), COLUMNS)
    assert [(row.line, row["name"], row["amount"]) for row in table] == [
        (5, "a", "1"),
        (6, "a", "2"),
    ]


def test_stored_rule_to_ignore_a_format_changes_nothing(save):
    assert read(save(["a", 1]), "ignore.format=amount") == [("a", "1")]


@pytest.mark.parametrize("rule", ["skip.name=007", "keep.name=007", "value.name.007=x"])
def test_rule_with_leading_zeros_is_refused_if_the_cell_is_that_number(save, rule):
    with pytest.raises(
        InputError, match="line 3: 'name' stores the number 7, but a rule names '007'"
    ):
        read(save(["007", 1], [7, 2]), rule)


def test_rule_tells_ids_apart_by_their_leading_zeros_if_they_are_text(save):
    assert read(save(["007", 1], ["7", 2]), "skip.name=007") == [("7", "2")]


@pytest.mark.parametrize(
    ("cells", "texts"),
    [
        (
            [datetime(2026, 5, 1), datetime(2026, 5, 1, 0, 1)],
            ["2026-05-01 00:00", "2026-05-01 00:01"],
        ),
        (
            [datetime(2026, 5, 1), datetime(2026, 5, 1, 0, 0, 1)],
            ["2026-05-01 00:00:00", "2026-05-01 00:00:01"],
        ),
        ([time(9, 0), time(9, 1)], ["9:00", "9:01"]),
        (
            [timedelta(0), timedelta(hours=25), timedelta(seconds=5)],
            ["0:00:00", "25:00:00", "0:00:05"],
        ),
    ],
    ids=["minutes", "seconds", "times of day", "past midnight"],
)
def test_replay_has_the_times_and_resolution_of_its_csv_file(save, tmp_path, cells, texts):
    book = ReplayFile(save(*([each, 5] for each in cells), header=["time", "amount"]))
    (tmp_path / "t.csv").write_text("time,amount\n" + "".join(f"{each},5\n" for each in texts))
    text = ReplayFile(tmp_path / "t.csv")
    assert (list(book), book.times.resolution_s) == (list(text), text.times.resolution_s)


@pytest.mark.parametrize(("hour", "resolution_ms"), [(9, 1000), (0, 86_400_000)])
def test_midnight_in_a_daily_file_is_exact_if_another_row_has_a_time(save, hour, resolution_ms):
    path = save(
        ["00000004A001", "SALE", 5, datetime(2026, 5, 1)],
        ["00000004B001", "SALE", 5, datetime(2026, 5, 1, hour)],
        header=["rrn", "type", "amount", "processed_at"],
    )
    assert [row.resolution_ms for row, _ in DailyFile(path)] == [resolution_ms] * 2


def test_daily_file_keeps_a_morning_time_that_is_stored_as_the_number_hhmm(save):
    path = save(
        ["00000004A001", "SALE", 5, date(2026, 5, 1), 5],
        ["00000004B001", "SALE", 5, date(2026, 5, 1), 901],
        ["00000004C001", "SALE", 5, date(2026, 5, 1), 1230],
        header=["rrn", "type", "amount", "処理日", "処理時刻"],
    )
    times = [datetime.fromtimestamp(row.processed_ms / 1000, JST) for row, _ in DailyFile(path)]
    assert [each.time() for each in times] == [time(0, 5), time(9, 1), time(12, 30)]


@pytest.mark.parametrize("hour", [0, 9])
def test_merged_time_in_a_daily_file_is_as_exact_in_its_later_rows(save, hour):
    path = save(
        ["00000004A001", "SALE", 5, datetime(2026, 5, 1, hour)],
        ["00000004B001", "SALE", 5],
        ["00000004C001", "SALE", 5, datetime(2026, 5, 1, 10, 0, 1)],
        header=["rrn", "type", "amount", "processed_at"],
        edit=lambda sheet: sheet.merge_cells("D2:D3"),
    )
    assert [row.resolution_ms for row, _ in DailyFile(path)] == [1000, 1000, 1000]


def test_refusal_of_elapsed_times_in_whole_minutes_has_advice_that_works_in_a_workbook(save):
    path = save([time(0, 0), 5], [time(0, 5), 5], header=["elapsed", "amount"])
    with pytest.raises(InputError, match="write seconds, such as 30, or save the sheet as CSV"):
        list(ReplayFile(path))


def test_replay_with_only_dates_is_refused(save):
    with pytest.raises(InputError, match="line 2: time: expected a time"):
        list(ReplayFile(save([date(2026, 5, 1), 5], header=["time", "amount"])))


@pytest.mark.parametrize(
    ("own", "original", "message"),
    [("007", 7, "keep no leading zeros"), (10**16 + 1, "", "Excel has rounded this id")],
)
def test_replay_is_refused_if_a_number_may_have_changed_an_id(save, own, original, message):
    header = ["seconds", "amount", "type", "id", "original"]
    path = save([0, 5, "sale", own], [1, 5, "refund", "R", original], header=header)
    with pytest.raises(InputError, match=message):
        compile_replay(path, None)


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


def test_workbook_past_the_limit_on_its_decompressed_size_is_refused(save, monkeypatch):
    monkeypatch.setattr(workbook, "MAX_BYTES", 100_000)
    path = save(["a", 1])
    assert read(path) == [("a", "1")]
    with pytest.raises(InputError, match="more than 100,000 bytes when decompressed"):
        read(patch(path, b"<fonts", b" " * 100_000 + b"<fonts", "xl/styles.xml"))


def test_far_empty_cell_with_an_end_tag_does_not_count_against_the_limit(save):
    far = b'<row r="1048576"><c r="Z1048576" s="0"></c></row></sheetData>'
    assert read(patch(save(["a", 1]), b"</sheetData>", far)) == [("a", "1")]


@pytest.mark.parametrize("cell", ["XFD5000", "Z1048576"])
def test_one_far_value_counts_against_the_limit_but_a_far_style_does_not(save, cell):
    with pytest.raises(InputError, match=f"when decompressed; .* {cell}"):
        read(save(["a", 1], edit=lambda sheet: setattr(sheet[cell], "value", 1)))
    path = save(["a", 1], edit=lambda sheet: setattr(sheet[cell], "number_format", "0.00"))
    assert read(path) == [("a", "1")]


@pytest.mark.parametrize(
    ("old", "new"), [(b't="s"><v>2<', b't="s"><v>99<'), (b"</sheetData>", b"")], ids=["text", "tag"]
)
def test_malformed_worksheet_is_refused(save, old, new):
    with pytest.raises(InputError, match="is damaged"):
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
    assert read(path) == [("2026-12-25 09:05:07", "1"), ("09:30", "2")]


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
