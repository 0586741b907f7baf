"""Each sheet, row, unit and number format of a table is used, reported or refused."""

import csv
import pickle
import random
from datetime import date, datetime

import openpyxl
import pytest

from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.tables.vocabulary import AMOUNT, MERCHANT, TERMINAL
from deploy.inputs.values import InputError
from deploy.merchants import registry_file
from loadtest.load.rate_table import RATE
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.times import TIME_COLUMNS
from tests.deploy.inputs.unread import ignoring_the_rest

SALES = (*TIME_COLUMNS, AMOUNT, TERMINAL)
RATES = (*TIME_COLUMNS, RATE)
DAILY = (Column("rrn", required=True), Column("type", required=True), AMOUNT, MERCHANT)
HEADER = ["日時", "端末", "金額"]


def sale(second, amount):
    return [datetime(2026, 5, 1, 9, 0, second), "T1", amount]


@pytest.fixture
def book(tmp_path):
    def book(*sheets, formats=(), merges=(), hidden=()):
        """The sheets are named S1, S2 and so on. `formats` and `merges` apply to the first."""
        workbook = openpyxl.Workbook()
        workbook.remove(workbook.active)
        for number, rows in enumerate(sheets, 1):
            sheet = workbook.create_sheet(f"S{number}")
            sheet.sheet_state = "hidden" if number in hidden else "visible"
            for row in rows:
                sheet.append(row)
        for cell, code in dict(formats).items():
            workbook["S1"][cell].number_format = code
        for cells in merges:
            workbook["S1"].merge_cells(cells)
        workbook.save(tmp_path / "t.xlsx")
        return tmp_path / "t.xlsx"

    return book


@pytest.fixture
def text(tmp_path):
    def text(lines):
        (tmp_path / "t.csv").write_text(lines.replace(" / ", "\n"), encoding="utf-8")
        return tmp_path / "t.csv"

    return text


def read(path, *rules, columns=SALES, column="amount"):
    table = CsvTable(path, columns, read_mapping(rules))
    return [row[column] for row in table], table


@pytest.mark.parametrize(
    "second",
    [
        [sale(2, 20)],
        [HEADER, sale(2, 20)],
        [["続き"], HEADER, sale(2, 20)],
        [*[[]] * 80, sale(2, 20)],
    ],
    ids=["continued", "header", "title", "far-down"],
)
@pytest.mark.parametrize("hidden", [(), (2,)])
def test_second_sheet_with_rows_is_refused_until_a_rule_settles_it(book, second, hidden):
    path = book([HEADER, sale(1, 10)], second, hidden=hidden)
    with pytest.raises(InputError, match=r"--map sheet=S1 --map sheet=S2.*ignore.sheet=S2"):
        read(path)
    assert read(path, "sheet=S1", "sheet=S2")[0] == ["10", "20"]
    amounts, table = read(path, "ignore.sheet=S2")
    assert (amounts, table.summary().warnings) == (["10"], [])
    assert "not read: sheet 'S2'" in table.summary().describe()


@pytest.mark.parametrize(("head", "may_hold_rows"), [([], True), ([HEADER], False)])
def test_chosen_sheet_may_be_incomplete_only_if_another_continues_it(book, head, may_hold_rows):
    amounts, table = read(book([HEADER, sale(1, 10)], [*head, sale(2, 20)]), "sheet=S1")
    assert (amounts, [each.may_hold_rows for each in table.unread]) == (["10"], [may_hold_rows])


def test_second_sheet_with_shifted_rows_is_refused(book):
    with pytest.raises(InputError, match="'S1', 'S2' all seem to have rows"):
        read(book([HEADER, sale(1, 10)], [[None, None, *sale(2, 20)]]))


def test_sheets_without_rows_of_the_table_are_reported_unless_empty(book):
    cover = [["売上報告"], ["作成日", date(2026, 5, 2)], ["合計", 10]]
    amounts, table = read(book(cover, [HEADER], [HEADER, sale(1, 10)], []))
    assert amounts == ["10"]
    assert [each.place for each in table.unread] == ["sheet 'S1'", "sheet 'S2'"]
    assert len(table.summary().warnings) == 2


def test_error_on_a_later_sheet_names_its_row_there(book):
    path = book([HEADER, sale(1, 10)], [sale(2, "#N/A")])
    with pytest.raises(InputError, match=r"line 3 \(row 1 of sheet 'S2'\): amount"):
        read(path, "sheet=S1", "sheet=S2")


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ([HEADER[::-1], sale(2, 20)[::-1]], "another order"),
        ([["単位：千円"], HEADER, sale(2, 20)], "states the unit"),
    ],
)
def test_sheets_that_differ_in_columns_or_unit_are_not_joined(book, second, message):
    with pytest.raises(InputError, match=message):
        read(book([HEADER, sale(1, 10)], second), "sheet=S1", "sheet=S2")


@pytest.mark.parametrize(
    "code",
    [
        *('"¥"#,##0;[Red]"¥"\\-#,##0', '#,##0"円"', '#,##0" (税込)"', "[$¥-411]#,##0", "00000000"),
        *('#,##0,"千円"', "#,##0.00_);\\(#,##0.00\\)", "[$JPY]\\ #,##0", "0.00E+00", ";;;"),
    ],
)
def test_amount_is_the_stored_number_whatever_its_format_shows(book, code):
    path = book([HEADER, sale(1, 1200), sale(2, -30)], formats={"C2": code, "C3": code})
    assert read(path)[0] == ["1200", "-30"]


def test_amount_that_is_formatted_as_a_date_is_refused(book):
    with pytest.raises(InputError, match=r"line 2: amount: Excel has stored this as a date"):
        read(book([HEADER, sale(1, 1200)], formats={"C2": "yyyy-mm-dd"}))


def test_unit_rule_converts_the_stored_amounts(book):
    path = book([HEADER, sale(1, 12)], formats={"C2": '"¥"#,##0"千円"'})
    assert read(path, "unit.amount=千円")[0] == ["12000"]


@pytest.mark.parametrize("code", ['m"月"d"日"', "h:mm", "General", "000000", "0.00E+00", "# ?/?"])
def test_id_that_excel_has_converted_is_refused(book, code):
    path = book(
        [["merchant", "terminal", "contracts"], ["M", 46023, "credit"]], formats={"B2": code}
    )
    with pytest.raises(InputError, match=r"line 2: terminals: Excel has stored this (id )?as"):
        registry_file.read(path)


@pytest.mark.parametrize(
    ("rows", "merges"),
    [
        ([["日時", "内容", None, "金額"], [None, "端末", "備考"]], ["A1:A2", "B1:C1", "D1:D2"]),
        ([["取引", None, "備考", "金額"], ["日時", "端末"]], ["A1:B1", "C1:C2", "D1:D2"]),
        ([["日時", "端末", None, "金額"], [None, "番号", "名称", "(円)"]], ["A1:A2", "B1:C1"]),
        (
            [["日時", "端末", "金額", None], [None, None, "税抜", "税込"]],
            ["A1:A2", "B1:B2", "C1:D1"],
        ),
        ([["time", "terminal", "memo", "amount"], ["日時", "端末", "備考", "金額"]], []),
        (
            [["日時", "内容", None, "金額"], [None, "機器", "他"], [None, "端末", "備考"]],
            ["A1:A3", "D1:D3"],
        ),
    ],
)
@pytest.mark.parametrize("as_csv", [False, True])
def test_header_of_several_rows_names_each_column(book, tmp_path, rows, merges, as_csv):
    data = ["2026/5/1 9:00", "T1", 9, 10]
    path = book([*rows, data], merges=merges)
    if as_csv:
        with (path := tmp_path / "t.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([*rows, data, *rows])
    read_rows = ignoring_the_rest(lambda mapping: list(CsvTable(path, SALES, mapping)))
    assert [row.cells for row in read_rows] == [
        {"time": "2026/5/1 9:00", "terminal": "T1", "amount": "10"}
    ]


def test_first_row_of_only_words_is_data_and_not_a_second_header_row(text):
    path = text("merchant,name,contracts / shop,メール,credit")
    assert list(registry_file.read(path).merchants) == ["shop"]


@pytest.mark.parametrize(
    "note",
    [
        *(
            "売上,（単位：千円）",
            "単位,万円",
            "Sales (in thousands)",
            "Currency: USD",
            "金額は千円単位",
        ),
        *("単位：件、百万円", "売上明細（ドル）", "Unit: cents", "単位：ケース"),
    ],
)
def test_title_with_another_unit_is_refused_until_a_rule_settles_it(text, note):
    path = text(f"{note} / 時刻,金額 / 9:00,5")
    with pytest.raises(InputError, match=r"line 1: states the unit.*unit.amount=.*ignore.line=1"):
        read(path)
    assert read(path, "unit.amount=千円")[0] == ["5000"]
    assert read(path, "ignore.line=1")[0] == ["5"]


@pytest.mark.parametrize(
    "note",
    [
        *(
            "（単位：円）",
            "単位：円、件",
            "単位:円(税込)",
            "Currency: JPY",
            "目標 1,200千円",
            "店舗単位の売上",
        ),
        *("Created 2026-05-01 03:00 UTC", "Time zone: Asia/Tokyo", "UTC+9", "Business unit sales"),
        "集計単位：店舗",
        "Business unit: Retail",
        "通貨：日本円",
        "Currency: JPY (Japanese yen)",
        "Time zone: (GMT+09:00) Tokyo",
        "Time zone: Japan Standard Time",
        *("ドルチェ渋谷店", "ユーロスポーツ", "千円カット本店", "Thousand Oaks", "Est. 1990"),
        *("（単位：円、税抜）", "単位：円/件", "金額は1円単位"),
    ],
)
def test_title_that_changes_nothing_needs_no_rule(text, note):
    amounts, table = read(text(f"{note} / 時刻,金額 / 9:00,5"))
    assert (amounts, table.summary().warnings, table.units["time"]) == (["5"], [], "")


@pytest.mark.parametrize(
    "lines",
    [
        "時刻,金額 / 9:00,5 / ※金額の単位は千円です",
        "時刻,金額 / 9:00,5 / （単位：千円）",
        "時刻,千円 / ,金額 / 9:00,5",
        "時刻,金額 / 9:00,5 / # times in UTC",
        "Time zone: America/New_York / 時刻,金額 / 9:00,5",
    ],
)
def test_unit_or_zone_that_cannot_be_applied_is_refused(text, lines):
    with pytest.raises(InputError, match=r"states the .*--map ignore.line="):
        read(text(lines))


@pytest.mark.parametrize(
    ("note", "column", "unit"),
    [
        ("（単位：件/分）", "rate", "件/分"),
        ("Requests per hour", "rate", "件/h"),
        ("1分あたりの件数", "rate", "件/min"),
        ("All times in UTC", "time", "utc"),
    ],
)
def test_known_unit_in_a_title_is_applied_with_a_warning(text, note, column, unit):
    _, table = read(text(f"{note} / time,rate / 9:00,60"), columns=RATES)
    assert table.units[column] == unit
    assert table.summary().warnings[0].startswith(f"line 1: {column} is read in")


@pytest.mark.parametrize("head", ["単位：件/分 / time,tps", "7分間の件数 / time,rate"])
def test_rate_unit_in_a_title_is_refused_if_unknown_or_contradicted(text, head):
    with pytest.raises(InputError, match="line 1: states the unit"):
        read(text(f"{head} / 9:00,60"), columns=RATES)


@pytest.mark.parametrize(
    ("closing", "reason"),
    [
        ("合計,,,30,", "total"),
        (",,,30,合計", "total"),
        ("小計,,SALE,30,", "total"),
        ("Total,2件,,30,", "total"),
        (",,,30,", "total"),
        ("8,2,30", "trailer"),
        ("9", "trailer"),
        ("T,2,,30,", "trailer"),
        ("EOF", "trailer"),
    ],
)
def test_total_row_or_trailer_is_skipped_and_handed_to_the_caller(text, closing, reason):
    path = text(f"k,rrn,type,amount,merchant / 2,A,SALE,10,M / 2,B,SALE,20,M / {closing}")
    rows = list(CsvTable(path, DAILY, read_mapping(["ignore.column=k"])).rows_and_totals())
    assert [each.skipped for each in rows] == ["", "", reason]
    assert rows[-1].values == closing.split(",")


@pytest.mark.parametrize("last", ["2", "2,C,SA", "7,5,31"])
def test_last_row_that_was_cut_short_is_refused(text, last):
    path = text(f"k,rrn,type,amount / 2,A,SALE,10 / 2,B,SALE,20 / {last}")
    with pytest.raises(InputError, match=r"line 4: expected 4 cells.*--map ignore.line=4"):
        read(path, columns=DAILY)


def test_incomplete_row_of_a_merchant_with_a_total_like_name_is_not_skipped(text):
    path = text("rrn,type,amount,merchant / A,,10,Total / B,,20,山田会計")
    assert read(path, columns=DAILY)[0] == ["10", "20"]


def test_replay_skips_a_typed_trailer_and_warns_of_a_last_row_that_equals_the_sum(text):
    rows = ",時刻,金額 / D,9:00,10 / D,9:01,20 / T,9:02,30"

    def replay(heading):
        mapping = read_mapping([f"ignore.column={heading}"])
        return compile_replay(text(heading + rows), None, mapping=mapping)

    assert replay("レコード区分").rows == 2
    [warning] = replay("x").summary.warnings
    assert warning.startswith("line 4: ")
    assert "--map ignore.line=4" in warning


def test_merchant_file_may_end_with_a_count(text):
    assert (
        len(registry_file.read(text("merchant,name,contracts / A,a,dcc / 合計,1件")).merchants) == 1
    )


def test_data_row_above_the_header_is_refused(text):
    path = text("8:00,7 / 時刻,金額 / 9:00,5")
    with pytest.raises(InputError, match="line 1: looks like a data row"):
        read(path)
    assert read(path, "ignore.line=1")[0] == ["5"]


def test_values_under_an_empty_heading_need_a_rule(text):
    path = text("時刻,,金額 / 9:00,x,5")
    with pytest.raises(InputError, match="'#2'"):
        read(path)
    assert read(path, "ignore.column=#2")[0] == ["5"]


@pytest.mark.soak(ci=True)
def test_random_workbook_gives_all_its_yen_or_is_refused(book):
    draw, outcomes = random.Random(1), set()
    for _ in range(40):
        amounts = [draw.randrange(1, 9999) for _ in range(4)]
        rows = [sale(second, each) for second, each in enumerate(amounts)]
        title, title_scale = draw.choice([("売上", 1), ("単位：円", 1), ("(千円)", 1000)])
        code = draw.choice(["#,##0", '"¥"0', '#,##0,"千円"'])
        split = draw.choice([2, 4, 4])
        head = draw.choice([[HEADER], [["日時", "機器", "金額"], [None, "端末"]]])
        first = [[title], *head, *rows[:split]]
        path = book(first, rows[split:], formats={f"C{len(first)}": code})
        is_ordinary = (title_scale, split) == (1, 4)
        outcomes.add(is_ordinary)
        if is_ordinary:
            assert read(path)[0] == list(map(str, amounts))
        else:
            with pytest.raises(InputError, match="--map"):
                read(path)
    assert outcomes == {True, False}


@pytest.mark.parametrize(
    ("title", "heading", "unit"),
    [
        ("1分間隔で測定", "rate", ""),
        ("5分間の平均", "TPS", ""),
        ("Average TPS per hour", "TPS", ""),
        ("毎時のピーク", "TPS", ""),
        ("集計単位：1時間", "TPS", ""),
        ("1分間の取引件数", "rate", "件/min"),
        ("5分間の件数", "rate", "件/5min"),
        ("1分間の平均", "rate", None),
        ("集計単位：1分", "rate", None),
    ],
)
def test_period_in_a_title_is_a_unit_only_if_something_is_counted_in_it(text, title, heading, unit):
    path = text(f"{title} / time,{heading} / 9:00,600")
    if unit is None:
        with pytest.raises(InputError, match=r"unit\.rate"):
            read(path, columns=RATES)
    else:
        assert read(path, columns=RATES)[1].units["rate"] == unit


@pytest.mark.parametrize("word", ["会計", "お会計", "Total sale"])
def test_type_that_a_rule_maps_is_no_label_of_a_total(text, word):
    path = text(f"時刻,種別,金額 / 9:00,{word},100 / 9:01,{word},100 / 9:02,売上,50 / ,合計,250")
    mapping = read_mapping([f"value.type.{word}=sale"])
    assert compile_replay(path, None, mapping=mapping).summary.rows == 3


def test_unknown_type_that_ends_like_a_total_is_refused(text):
    with pytest.raises(InputError, match=r"value\.type"):
        compile_replay(text("時刻,種別,金額 / 9:00,売上,50 / 9:01,会計,100"), None)


def test_record_type_of_the_first_row_is_no_trailer(text):
    path = text("record_type,time,amount / T,9:00,100 / T,9:01,200")
    assert read(path, "expect.record_type=T")[0] == ["100", "200"]


@pytest.mark.parametrize(
    "title", ["Amounts in $", "All in AUD", "Amounts x1,000", "金額は100円単位"]
)
def test_title_with_a_sign_or_a_factor_is_refused(text, title):
    with pytest.raises(InputError, match=r"ignore\.line=1"):
        read(text(f'"{title}" / 時刻,金額 / 9:00,100'))


@pytest.mark.parametrize(
    ("columns", "heading", "cell"),
    [(SALES, "amount", "千円"), (SALES, "amount", "UTC"), (RATES, "rate", "req/min")],
)
def test_unit_or_zone_in_an_unread_column_is_refused(text, columns, heading, cell):
    path = text(f"time,{heading},in / 9:00,600,{cell}")
    with pytest.raises(InputError, match="column 'in'"):
        read(path, columns=columns)
    assert read(path, "ignore.column=in", columns=columns, column=heading)[0] == ["600"]


def test_card_number_in_an_ignored_column_reaches_no_result_or_error(text):
    card, mapping = "4111111111111111", read_mapping(["ignore.column=card"])
    replay = compile_replay(text(f"time,amount,card / 9:00,5,{card}"), None, mapping=mapping)
    assert card.encode() not in pickle.dumps(replay.summary)
    for row in (f"9:00,{card}", f"{card},5", f"9:00,5,{card},x", f"9:00,x,{card}"):
        with pytest.raises(InputError) as refusal:
            compile_replay(text(f"time,amount,card / {row}"), None, mapping=mapping)
        assert card not in str(refusal.value).replace(",", "")
