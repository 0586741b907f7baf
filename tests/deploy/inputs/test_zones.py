"""A zone in the heading of a date or a time is applied to both, or needs a rule."""

import itertools
import json

import pytest
from click.testing import CliRunner

from deploy.reconciliation.daily_file import DailyFile
from deploy.reconciliation.times import parse_time
from loadtest.cli.validate.command import validate

START = "2026-12-26 08:00:00"
UTC_DATES = "Date (UTC)", "date_utc", "UTC Date", "Date [GMT]", "取引日（協定世界時）"
OTHER_ZONES = "PST", "SGT", "UTC-9", "+08:00", "America/New_York"


@pytest.fixture
def read(tmp_path):
    numbers = itertools.count()

    def read(headings, rows, rules):
        path = tmp_path / "t.csv"
        lines = [f"{headings},amount", *(f"{row},100" for row in rows.split("|"))]
        path.write_text("\n".join(lines), encoding="utf-8")
        options = [f"--map={rule}" for rule in rules.split()]
        options += ["--write-map", str(tmp_path / f"{next(numbers)}.toml")]
        (result,) = json.loads(CliRunner().invoke(validate, [str(path), "--json", *options]).stdout)
        return result["message"] or result["summary"]["start"]

    return read


@pytest.mark.parametrize(
    ("headings", "rows", "rules"),
    [
        *((f"{date},Time", "2026-12-25,23:00:00", "") for date in UTC_DATES),
        ("Date,Time (UTC)", "2026-12-25,23:00:00", ""),
        ("Date (UTC),Time (hh:mm:ss)", "2026-12-25,23:00:00", ""),
        ("Date (UTC),処理時刻", "2026-12-25 23:00:00,23:00:00", ""),
        ("Date (UTC+9),Time", "2026-12-26,08:00:00", ""),
        ("Date (PST),Time", "2026-12-25,15:00:00", "unit.time=-08:00"),
        ("Date (PST),Time", "2026-12-25,15:00:00-08:00", ""),
        ("Date (UTC),Date,Time", "2026-12-25,2026-12-26,08:00:00", ""),
        ("date_utc,timestamp", f"2026-12-25,{START}", ""),
        ("time_pst", f"{START}+09:00|2026-12-25T23:00:05Z", "column.time=time_pst"),
        ("Time (PST)", "2026-12-25 15:00:00 -0800", "column.time=Time(PST)"),
    ],
)
def test_time_is_read_in_its_zone(read, headings, rows, rules):
    assert read(headings, rows, rules) == START


@pytest.mark.parametrize(
    ("headings", "rows", "rules"),
    [
        *((f"Date ({zone}),Time", "2026-12-25,23:00:00", "") for zone in OTHER_ZONES),
        ("Date (UTC),Time (JST)", "2026-12-25,08:00:00", ""),
        ("time_pst", f"{START}+09:00|" * 60 + START, "column.time=time_pst"),
        ("Time (SGT)", START, "column.time=Time(SGT)"),
    ],
)
def test_uncertain_zone_needs_a_rule(read, headings, rows, rules):
    assert "unit.time=ZONE" in read(headings, rows, rules)


@pytest.mark.parametrize("headings", ["処理日(UTC),処理時刻", "処理日,処理時刻(UTC)"])
def test_daily_file_takes_the_zone_from_either_heading(tmp_path, headings):
    path = tmp_path / "t.csv"
    text = f"rrn,type,amount,{headings}\n00000000A001,SALE,100,2026-12-25,23:00:00"
    path.write_text(text, encoding="utf-8")
    ((row, _),) = DailyFile(path)
    assert (row.processed_ms, row.resolution_ms) == parse_time(START)
