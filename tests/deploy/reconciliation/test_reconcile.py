"""`kessai acquirer reconcile`, on exports of the real ledger and the test acquirer's books."""

import csv
import json
import random
import re
from contextlib import suppress

import pytest

from deploy.inputs.values import InputError
from deploy.reconciliation.daily_file import parse_business_date
from deploy.reconciliation.references import parse_reference, read_as_number
from node.ledger.commands import Service, Type
from node.ledger.services import AUTHORISATION_LIFE_MS
from tests.deploy.reconciliation.trading_day import (
    HEADER,
    TradingDay,
    format_csv,
    save_as_excel,
    trade,
)
from tests.node.ledger.acquired_days import change, outbox_items


def test_day_with_every_kind_of_payment_agrees(day, run):
    trade(day, random.Random(1), 40)
    result = run(day)
    assert (result.exit_code, result.stderr) == (0, "")
    assert "No differences in 41 payments." in result.stdout


def test_lost_payment_is_charged_without_a_sale_unless_the_file_reverses_it(day, listed):
    with day.lost():
        sale = day.pay(amount=1200)
        day.pay(Type.CAPTURE, 800, of=(held := day.pay(Type.AUTHORISE, 900)))
        day.pay(Type.VOID, of=day.pay())
    assert listed(day) == [
        ("charged_without_sale", sale.rrn, 1200, 0),
        ("charged_without_sale", held.rrn, 800, 0),
    ]


def test_lost_follow_up_is_only_at_the_acquirer(day, listed):
    refunded, voided = day.pay(), day.pay()
    with day.lost():
        day.pay(Type.REFUND, 300, of=refunded)
        day.pay(Type.VOID, of=voided)
    assert listed(day) == [
        ("only_acquirer", refunded.rrn, 700, 1000),
        ("only_acquirer", voided.rrn, 0, 1000),
    ]


def test_lost_void_that_the_terminal_repeated_agrees(day, listed):
    sale = day.pay()
    with day.lost():
        day.pay(Type.VOID, of=sale)
    day.pay(Type.VOID, of=sale)
    assert listed(day) == []


def test_missing_changed_and_repeated_rows_are_listed(day, listed):
    missing, changed, repeated, declined = (day.pay() for _ in range(4))
    first, _, second, third, fourth = day.rows()
    second[3], fourth[4] = "1001", "51"
    assert listed(day, text=format_csv([first, second, third, third, fourth])) == [
        ("only_ledger", missing.rrn, 0, 1000),
        ("only_ledger", declined.rrn, 0, 1000),
        ("amount_differs", changed.rrn, 1001, 1000),
        ("duplicate", repeated.rrn, 2000, 1000),
    ]


def test_reversal_of_less_than_the_charge_is_a_difference(day, listed):
    with day.lost():
        day.pay(Type.VOID, of=(sale := day.pay()))
    rows = day.rows()
    rows[-1][3] = "400"
    assert [each[:2] for each in listed(day, text=format_csv(rows))] == [
        ("amount_differs", sale.rrn)
    ]


def test_charge_after_its_reversal_is_listed_in_any_row_order(listed):
    day = TradingDay(detects_duplicates=False, remembers_reversals=False)
    day.send(item := day.queue(Type.SALE))
    day.deliver(day.give_up(item))
    day.send(item)
    for rows in (day.rows(), day.rows()[::-1]):
        assert listed(day, text=format_csv(rows)) == [("charged_without_sale", item.rrn, 1000, 0)]


def test_queued_and_pending_messages_are_listed_but_are_no_difference(day, listed):
    day.queue(Type.REFUND, 300, of=(refunded := day.pay()))
    unsent = day.queue(Type.SALE)
    day.send(pending := day.queue(Type.SALE))
    day.send(given_up := day.queue(Type.SALE))
    day.give_up(given_up)
    assert [each[:2] for each in listed(day)] == [
        ("not_delivered", each.rrn) for each in (refunded, unsent, pending, given_up)
    ]


def test_follow_ups_of_yesterdays_payments_are_compared_without_those_payments(day, listed):
    held, voided, refunded = day.pay(Type.AUTHORISE), day.pay(), day.pay()
    day.start_next_day()
    day.pay(Type.CAPTURE, 900, of=held)
    day.pay(Type.VOID, of=voided)
    day.pay(Type.REFUND, 300, of=refunded)
    assert listed(day) == []
    assert listed(day, text=format_csv(day.rows()[:1])) == [
        ("only_ledger", voided.rrn, 0, -1000),
        ("only_ledger", refunded.rrn, 0, -300),
    ]


def test_tomorrows_void_is_not_expected_in_todays_file(day, listed):
    sale, text = day.pay(), format_csv(day.rows())
    day.start_next_day()
    day.pay(Type.VOID, of=sale)
    assert listed(day, text=text) == []


def test_date_option_keeps_a_late_row_from_pulling_in_its_whole_day(day, run, listed, previous):
    late = day.queue(Type.REFUND, 300, of=day.pay())
    yesterday = previous(day.rows())
    day.start_next_day()
    day.deliver(late)
    day.pay()
    result = run(day)
    assert result.exit_code == 1
    assert "--date" in result.stderr
    assert listed(day, "--date", "2026/11/24", *yesterday) == []


@pytest.mark.parametrize("period", [("--date", "2026-11-22"), ("--until", "2026-11-22 10:00")])
def test_period_without_ledger_records_gives_no_result(day, run, period):
    day.pay()
    result = run(day, *period, text=format_csv(day.rows()[:1]))
    assert result.exit_code == 2
    assert period[0] in result.stderr


@pytest.mark.parametrize("is_reversed", [False, True])
def test_partial_approval_is_a_charge_until_it_is_reversed(day, listed, is_reversed):
    item = day.queue(Type.SALE, 1000)
    day.send(item)
    day.deliver(day.give_up(item))
    first, sale, reversal = day.rows()
    sale[3:5] = "600", "10"
    text = format_csv([first, sale, reversal] if is_reversed else [first, sale])
    assert listed(day, text=text) == [("charged_without_sale", item.rrn, 600, 0)] * (
        not is_reversed
    )


def test_since_and_until_limit_the_expected_records(day, run, listed):
    day.books.entries.clear()
    day.ledger.now_ms += 3_600_000  # 11:00
    day.pay()
    text = format_csv(day.rows())
    day.ledger.now_ms += 3_600_000
    day.pay()
    since, until = ("--since", "2026-11-23 10:30"), ("--until", "2026-11-23 11:30")
    assert "--until" in run(day, *since, text=text).stderr
    counts = [len(listed(day, *each, text=text)) for each in ((), since, until, since + until)]
    assert counts == [2, 1, 1, 0]


def test_acquirer_is_inferred_and_the_file_of_another_is_refused(day, run):
    text = format_csv(day.rows())
    day.pay(acquirer="debit")
    assert json.loads(run(day, "--json", text=text).stdout)["acquirer"] == "cards"
    for result, cause in (
        (run(day, "--acquirer", "debit", text=text), "is not a file of debit"),
        (run(day, "--acquirer", "cardz", text=text), "did you mean 'cards'"),
        (run(day), "pass --acquirer"),
    ):
        assert result.exit_code == 2
        assert cause in result.stderr


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "no header row"),
        (HEADER, "no transactions"),
        (f"{HEADER}\n合計,,,0,,,,,,", "no transactions"),
        (f"{HEADER}\n00000FFFF000,,SALE,5,51,,M,T,20200101,", "none of its RRNs"),
        (f"{HEADER}\nXYZ,,SALE,5,00,,M,T,20261123,", "line 2: rrn"),
        (f"{HEADER}\n00000FFFF000,,SALE,-5,00,,M,T,20261123,", "line 2: amount"),
        (f"{HEADER}\n00000FFFF000,,SALE,5,,,M,T,20261123,", "line 2: response_code"),
        (f"{HEADER}\n00000FFFF000,XYZ,VOID,5,00,,M,T,20261123,", "line 2: original_rrn"),
        ("rrn,type,amount\n000000001000,SALE,777", "--date"),
    ],
)
def test_empty_foreign_or_malformed_file_exits_with_2(day, run, text, cause):
    result = run(day, "--acquirer", "cards", text=text)
    assert (result.exit_code, result.stdout) == (2, "")
    assert cause in result.stderr


def test_export_that_is_cut_short_gives_no_result(day, run):
    for export in ([], day.export()[:-1], [day.export()[0], day.export()[-1]]):
        result = run(day, export=export)
        assert (result.exit_code, result.stdout) == (2, "")
        assert "cut short" in result.stderr


def test_japanese_excel_export_gives_the_same_result(day, listed):
    trade(day, random.Random(2), 20)
    with day.lost():
        day.pay()
    names = {"SALE": "売上", "AUTHORISE": "ｵｰｿﾘ", "CAPTURE": "売上確定", "REFUND": "返品"}
    names |= {"VOID": "取消", "REVERSAL": "障害取消"}
    rows = [
        [
            f'="{rrn}"',
            original,
            names[kind],
            f"{'▲' * (kind == 'REFUND')}\\{int(yen):,}",
            int(code),
            "2026年11月23日",
            re.sub(r"\D", "", at.removesuffix("+09:00"))[:17],
        ]
        for rrn, original, kind, yen, code, *_, at in day.rows()
    ]
    gross = sum(int(row[3]) for row in day.rows())
    header = "売上明細\r\n\r\n参照番号,元参照番号,取引区分,金額（円）,応答コード,営業日,処理日時"
    text = format_csv([*rows, ["合計", "", "", f"\\{gross:,}", "", "", ""]], header).encode("cp932")
    assert listed(day, text=text) == listed(day) != []


def mangle(rows):
    return format_csv([[*map(save_as_excel, row[:2]), *row[2:]] for row in rows])


@pytest.mark.parametrize("seed", range(4))
def test_mangled_rrns_are_restored_and_hide_no_lost_payment(listed, seed):
    day, rng = TradingDay(), random.Random(seed)
    day.ledger.index = rng.choice([0, 0x1DF0, 0x12D0])  # many RRNs with an E follow
    trade(day, rng, 60)
    assert listed(day, text=mangle(day.rows())) == []
    with day.lost():
        amounts = [day.pay(amount=60_000 + each).command.amount_minor for each in range(20)]
    found = listed(day, text=mangle(day.rows()))
    assert sorted(each[2] for each in found) == amounts
    assert {each[0] for each in found} <= {"charged_without_sale", "unclear_rrn"}


def test_number_that_two_equal_payments_share_is_reported_as_unclear(listed):
    day = TradingDay()
    for serial in (0x1231E, 0x1232E):
        day.ledger.index = serial - 1
        day.pay()
    assert {save_as_excel(row[0]) for row in day.rows()} == {"1.23E+03"}
    categories = [each[0] for each in listed(day, "--acquirer", "cards", text=mangle(day.rows()))]
    assert categories == ["only_ledger"] * 2 + ["unclear_rrn"] * 2


def test_reversal_does_not_hide_a_second_lost_payment_with_the_same_number(day, listed):
    rows = [
        ["7", "", "SALE", "500", "0", "", "M", "T1", "20261123", ""],
        ["7", "", "SALE", "500", "0", "", "M", "T2", "20261123", ""],
        ["7", "7", "REVERSAL", "500", "0", "", "M", "T1", "20261123", ""],
    ]
    text = format_csv(day.rows() + rows)
    assert [each[0] for each in listed(day, text=text)] == ["unclear_rrn"] * 3
    rows[1][-1], rows[2][-1] = "2026-11-23 10:00:01", "2026-11-23 10:00:06"
    text = format_csv(day.rows() + rows[1:])
    assert listed(day, text=text) == []


def test_reference_parser_keeps_or_brackets_every_rrn_and_rejects_other_text():
    rng = random.Random(3)
    for _ in range(3000):
        rrn = "".join(rng.choices("0000123456789EEA", k=rng.randint(1, 12))).zfill(12)
        number = read_as_number(rrn)
        cells = [rrn, f"'{rrn.lower()}"]
        if number is not None and number < 1e15:
            cells += [save_as_excel(rrn), f"{number:,.0f}", f"{number:.1f}", f"{number:.5E}"]
        for cell in cells:
            text, span = parse_reference(cell)
            # Twelve digits without a final zero are taken for the RRN that they spell.
            is_expanded = "E" in rrn and text == f"{number or 0:.0f}"
            assert span[0] <= number <= span[1] if span else text == rrn or is_expanded, cell
        with suppress(InputError):
            text = parse_reference("".join(rng.choices("0159E+.,'=-x ", k=rng.randrange(9)))).text
            assert re.fullmatch(r"[\dA-F][\dA-F.+-]*", text)


@pytest.mark.parametrize("text", ["20261123", "20261123.0", "20,261,123", "2026/11/23"])
def test_business_date_is_read_even_if_formatted_as_a_number(text):
    assert parse_business_date(text) == 20261123


def test_csv_output_keeps_text_from_becoming_numbers_or_formulas(day, run, tmp_path):
    row = ["000000012E00", "", "SALE", "500", "00", "", "=1+1", "@T", "20261123", ""]
    out = tmp_path / "findings.csv"
    assert run(day, "--csv", str(out), text=format_csv([*day.rows(), row])).exit_code == 1
    (found,) = csv.DictReader(out.read_text(encoding="utf-8-sig").splitlines())
    assert (found["rrn"], found["merchant"], found["terminal"]) == ("'000000012E00", "'=1+1", "'@T")


def test_csv_output_is_private_and_is_replaced_until_it_is_edited(day, run, tmp_path):
    out = tmp_path / "findings.csv"
    assert [run(day, "--csv", str(out)).exit_code for _ in range(2)] == [0, 0]
    assert out.stat().st_mode & 0o077 == 0
    out.write_bytes(edited := out.read_bytes() + b"asked the bank\r\n")
    assert (run(day, "--csv", str(out)).exit_code, out.read_bytes()) == (2, edited)


def test_csv_option_refuses_to_overwrite_the_input(day, run, tmp_path):
    assert run(day, "--csv", str(path := tmp_path / "daily.csv")).exit_code == 2
    assert path.read_text().startswith(HEADER)


def test_interrupt_exits_with_130(day, run):
    def interrupted_export():
        yield from day.export()[:2]
        raise KeyboardInterrupt

    result = run(day, export=interrupted_export())
    assert (result.exit_code, result.stdout) == (130, "")


def test_csv_option_names_a_file_that_it_cannot_write(day, run, tmp_path):
    result = run(day, "--csv", str(tmp_path / "absent/out.csv"))
    assert result.exit_code == 2
    assert f"--csv: cannot write {tmp_path}/absent/out.csv" in result.stderr


@pytest.mark.parametrize("is_copy", [True, False])
def test_duplicate_gets_a_warning_about_overlapping_files_only_if_it_is_a_copy(day, run, is_copy):
    (row,) = day.rows()
    again = row if is_copy else [*row[:-1], "2026-11-23T23:59:59+09:00"]
    document = json.loads(run(day, "--json", text=format_csv([row, again])).stdout)
    assert document["totals"]["duplicate"]["count"] == 1
    assert any("overlap" in each for each in document["warnings"]) == is_copy


@pytest.mark.parametrize("column", ["original_rrn", "response_code"])
def test_message_about_a_missing_column_lists_the_unrecognised_headings(day, run, column):
    with day.lost():
        day.pay(Type.VOID, of=day.pay())
    result = run(
        day, "--map=ignore.column=Field 7", text=format_csv(day.rows()).replace(column, "Field 7")
    )
    assert f"no {column} column" in result.stderr
    assert "'Field 7'" in result.stderr


@pytest.mark.parametrize("heading", ["元照会番号", "Original Reference Number"])
def test_common_headings_and_type_names_are_read(day, run, heading):
    day.pay(Type.VOID, of=day.pay())
    text = format_csv(day.rows()).replace("original_rrn", heading).replace("SALE", "Purchase")
    result = run(day, text=text.replace("response_code", "Resp Code"))
    assert (result.exit_code, result.stderr) == (0, "")


def test_declined_ledger_record_is_described_without_an_amount(day, run):
    day.send(item := day.queue(Type.SALE, 1200))
    day.give_up(item)
    (finding,) = json.loads(run(day, "--json").stdout)["findings"]
    assert "ledger: SALE declined with 68" in finding["detail"]


@pytest.mark.parametrize("kind", [Type.REFUND, Type.VOID, Type.REVERSAL])
def test_held_message_is_a_difference_in_every_file_until_it_is_accepted(
    day, listed, previous, kind
):
    sale = day.pay()
    message = day.queue(kind, of=sale)
    day.ledger.apply(change(Type.HOLD, message))
    yesterday = previous(day.rows())
    assert [each[:2] for each in listed(day)] == [("held", sale.rrn)]
    day.start_next_day()
    day.pay()
    assert [each[:2] for each in listed(day)] == [("held", sale.rrn)]
    day.deliver(message)
    assert listed(day, "--date", str(day.date), *yesterday) == []


def test_dismissed_refund_is_listed_as_dismissed_on_its_own_day(day, listed):
    sale = day.pay()
    refund = day.queue(Type.REFUND, of=sale)
    day.ledger.apply(change(Type.HOLD, refund), change(Type.DISMISS, refund))
    assert listed(day) == [("dismissed", sale.rrn, 1000, 1000)]


def test_release_of_an_expired_authorisation_is_no_difference(day, listed):
    hold = day.pay(Type.AUTHORISE)
    day.ledger.now_ms += AUTHORISATION_LIFE_MS
    day.ledger.do(Service.CREDIT, Type.CAPTURE, of=hold.command.key)
    day.deliver(*outbox_items(day.ledger.storage))
    assert (day.rows()[-1][2], listed(day)) == ("REVERSAL", [])
