"""The value parsers and their click types."""

from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone

import click
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from deploy.cli import params
from deploy.inputs import values
from deploy.inputs.values import InputError
from kessai_wire.values import JST
from node.ledger.commands import Service

# For each parser: a value, its spellings, and text to refuse.
CASES = [
    (values.parse_service, Service.E_MONEY, "e-money|E_MONEY|電子マネー|ｅーｍｏｎｅｙ", "4|cash"),
    (values.parse_service, Service.CREDIT, "credit|クレジットカード|クレジット|ｸﾚｼﾞｯﾄ", "カード"),
    (values.parse_amount, 1080, "1,080|¥1,080|1080円|￥１，０８０", f"1.080|10,80|$5|{2**63}"),
    (values.parse_integer, 1000, "1,000|1_000|+1000|1e3", "1.000|1e-1|0,100|10³"),
    (values.parse_number, 1000.5, "1,000.5|1000.50", "1,5|nan|inf|1e999"),
    (values.parse_duration, 90, "90|90 S|1m30s|1.5min|90,000ms|1分30秒", "s|1m30|1:30|1,5s|nan"),
    (
        values.parse_date,
        date(2017, 5, 9),
        "20170509|2017/5/9|2017年5月9日|H29.5.9|平成29年5月9日(火)|"
        "2017/05/09 0:00:00|9-May-2017|May 9, 2017",
        "01/02/2024|20170230|201705290300|17/5/9|2017/5/9 10:00",
    ),
    (
        values.parse_time,
        time(1, 30),
        "1:30|01:30:00+09:00|16:30Z|1時30分|1:30 AM|午前 1:30:00|11:30:00-05:00",
        "25:00|1:60|130|13:30 pm|01:30-02:30|1時～2時",
    ),
    (
        values.parse_datetime,
        datetime(2017, 5, 29, tzinfo=JST),
        "2017/05/29 0:00|2017-05-28T24:00:00|2017-05-28 15:00 UTC|20170529000000|20170528T150000Z|"
        "5/29/2017 12:00 AM|"
        "29.5.2017 0:00|2017/5/29（月）0時0分0秒|2017-05-28T10:00-05:00|2017-05-28 25:00+10:00",
        "2017-05-29|9999-12-31 24:00|2017-05-28 22:00-05:00|2017-05-28 48:00",
    ),
]


@pytest.mark.parametrize(("parse", "value", "valid", "invalid"), CASES)
def test_value_parsers_accept_valid_spellings_and_give_an_example_for_invalid_ones(
    parse, value, valid, invalid
):
    for text in valid.split("|"):
        assert parse(text) == parse(f"\u3000{text} \r") == value
    for text in ("", "9" * 5000, *invalid.split("|")):
        with pytest.raises(InputError, match=r"such as|one of"):
            parse(text)


@seed(1)
@given(st.integers(-values.INT64_MAX, values.INT64_MAX))
def test_yen_amount_with_symbol_and_thousands_commas_parses_exactly(amount):
    assert values.parse_amount(f"¥{amount:,}") == amount


@seed(1)
@given(st.integers(0, 10**9))
def test_duration_in_fractional_seconds_parses_to_exact_milliseconds(ms):
    assert values.parse_duration(f"{ms // 1000}.{ms % 1000:03d}s", "ms") == ms


@seed(1)
@given(st.datetimes(datetime(1970, 1, 1), datetime(9998, 12, 31)), st.integers(-1439, 1439))
def test_iso_timestamps_parse_to_the_same_instant(naive, minutes):
    moment = naive.replace(tzinfo=timezone(timedelta(minutes=minutes)))
    assert values.parse_datetime(moment.isoformat()) == moment


@pytest.mark.soak(ci=True)
@seed(1)
@given(st.text("0129,._-+:/ emsT¥円年５²", max_size=8) | st.text())
def test_value_parsers_return_a_value_or_raise_an_input_error_for_any_text(text):
    for parse, value, _, _ in CASES:
        with suppress(InputError):
            assert isinstance(parse(text), type(value) | float)


@pytest.mark.parametrize(
    ("kind", "text", "value", "invalid"),
    [
        (params.Duration("ms"), "0.3s", 300, "-1s"),
        (params.Number(min=0, min_open=True), "1,000", 1000, "nan"),
        (params.Duration("min"), "1h30m", 90, "soon"),
        (params.PORT, "７５００", 7500, "75000"),
        (params.Choice(["dry-run"]), "DRY_RUN", "dry-run", "dry"),
        (params.IDENTIFIER, "Ｔ0001 \r", "T0001", "\udc8d"),
        (params.TEXT, " メモ１ ", " メモ１ ", "\udc8d"),
    ],
)
def test_cli_option_types_parse_a_value_or_raise_a_usage_error(kind, text, value, invalid):
    assert kind(text) == kind(value) == value
    with pytest.raises(click.UsageError):
        kind(invalid)
