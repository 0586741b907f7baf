"""Mistakes that TOML 1.0 refused on their own line, and that TOML 1.1 reads as something else."""

import pytest
from click.testing import CliRunner

from deploy.inputs import toml_text
from deploy.inputs.values import InputError
from kessai import main


@pytest.fixture
def validate(tmp_path):
    def validate(text):
        file = tmp_path / "input.toml"
        file.write_text(text, encoding="utf-8")
        return CliRunner().invoke(main, ["validate", str(file)], catch_exceptions=False)

    return validate


@pytest.mark.parametrize("mark", ['"', ""], ids=["quoted", "bare"])
def test_range_of_times_is_refused_and_not_read_as_a_utc_offset(validate, mark):
    """Read as an offset, these would stop payments for a whole day from 14:00 in Japan."""
    result = validate(
        "[[window]]\n"
        'id = "two-nights"\n'
        f"start = {mark}2030-01-10 01:00-04:00{mark}\n"
        f"end = {mark}2030-01-11 01:00-04:00{mark}\n"
        'stop = [{ what = "PAY" }]\n'
    )
    assert result.exit_code == 1, result.output
    assert "01:00-04:00" in result.output


@pytest.mark.parametrize(
    "text",
    [
        '[smtp]\nhost = "127.0.0.1"\nsender = "n@centre.example"\nusername = "CORP\\edi"\n',
        'title = "t"\ntopology = "sites\\east.toml"\nmethod = { do = "kill", target = "leader" }\n',
    ],
    ids=["windows-account", "windows-path"],
)
def test_backslash_before_e_is_refused_and_not_read_as_an_escape_character(validate, text):
    result = validate(text)
    assert result.exit_code == 1, result.output
    assert "single quotes" in result.output
    assert "\x1b" not in result.output


@pytest.mark.parametrize(
    "text",
    [
        'steps = [\n  { do = "kill", target = "leader",\n  { do = "heal" },\n]\n',
        'steps = [\n  { do = "kill", target = "leader"\n  { do = "heal" },\n]\n',
        'title = "t"\nload = { rate = 50,\n\n# The limits.\n[thresholds]\n',
    ],
    ids=["step-after-comma", "step", "before-table"],
)
def test_missing_closing_brace_is_reported_with_the_line_that_opens_the_table(text):
    with pytest.raises(InputError, match=r"\bline 2\b"):
        toml_text.parse(text)


@pytest.mark.parametrize("value", ["2030-01-10 01:00:00", "01:30:00"])
def test_missing_comma_is_not_blamed_on_a_valid_date_or_time_in_the_next_line(value):
    with pytest.raises(InputError, match="comma"):
        toml_text.parse(f'window = {{\n  id = "w"\n  start = {value}\n}}\n')


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("load = {\n  duration = 30s,\n}\n", "line 2: .*put a duration in quotes"),
        ("load = { mix = [\n  1\n  2\n] }\n", "line 3: .*expected a line"),
        ("title = 't'\nload = { rate = 50,\n\n", "inline table of line 2"),
        ('title = 1\npath = "C:\\x41b"\n', "line 2: .*single quotes"),
    ],
    ids=["value", "array", "end-of-file", "hexadecimal-escape"],
)
def test_each_mistake_gets_its_own_hint(text, hint):
    with pytest.raises(InputError, match=hint):
        toml_text.parse(text)


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (r"'CORP\edi'", r"CORP\edi"),
        (r'"CORP\\edi"', r"CORP\edi"),
        (r'"\u001b"', "\x1b"),
        ('"2030-01-10 01:00-04:00"', "2030-01-10 01:00-04:00"),
        (r'1 # "\e" 2030-01-10 01:00-04:00', "1"),
        ("2030-01-10T01:00-04:00", "2030-01-10 01:00:00-04:00"),
        ("2030-01-10 01:00:00-04:00", "2030-01-10 01:00:00-04:00"),
        ("2030-01-10 01:00+09:00", "2030-01-10 01:00:00+09:00"),
    ],
)
def test_unambiguous_forms_are_read(written, expected):
    assert str(toml_text.parse(f"key = {written}\n")["key"]) == expected
