"""Reading users' TOML files: encodings, look-alike characters, limits and error messages."""

import json
import re
import tomllib
from contextlib import suppress
from typing import Annotated, Literal

import msgspec
import pytest
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from deploy.inputs import files, schema, toml_text
from deploy.inputs.values import InputError
from tests.deploy.cases import soak_except


class Step(msgspec.Struct, forbid_unknown_fields=True):
    for_s: Annotated[float, msgspec.Meta(ge=0)]
    delay_ms: int | None = None
    mode: Literal["in sync", "degraded"] = "degraded"


class Plan(msgspec.Struct, forbid_unknown_fields=True):
    title: str = ""
    steps: tuple[Step, ...] = ()


TITLE = "表示　１＃ー、"
TEXT = f'# 更改\ntitle = "{TITLE}"\n[[steps]]\nfor_s = 30\ndelay_ms = 1500\nmode = "in sync"\n'
PLAN = Plan(TITLE, (Step(30, 1500, "in sync"),))


@pytest.fixture
def load(tmp_path):
    def load(content):
        file = tmp_path / "plan.toml"
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        return files.load(file, Plan)

    return load


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp932", "utf-16", "utf-32"])
def test_toml_file_parses_the_same_in_every_encoding(load, encoding):
    assert load(TEXT.replace("\n", "\r\n").encode(encoding)) == PLAN


@pytest.mark.parametrize(
    ("old", "new"), [("30", '"30s"'), ("1500", '"1.5s"'), ("in sync", "IN-SYNC")]
)
def test_value_may_be_written_in_another_form(load, old, new):
    assert load(TEXT.replace(old, new)) == PLAN


@pytest.mark.parametrize(
    ("old", "new", "line", "cause"),
    [
        ("for_s = ", "for_s\u3000= ", 4, "U+3000 IDEOGRAPHIC SPACE"),
        ("for_s = ", "for_s ＝ ", 4, "U+FF1D FULLWIDTH EQUALS SIGN"),
        ("for_s = ", "for_s =\xa0", 4, "U+00A0 NO-BREAK SPACE"),
        ("30", "３０", 4, "U+FF13 FULLWIDTH DIGIT THREE"),
        ("30", "30\u200b", 4, "U+200B ZERO WIDTH SPACE"),
        ("#", "＃", 1, "U+FF03 FULLWIDTH NUMBER SIGN"),
        (f'"{TITLE}"', f"“{TITLE}”", 2, "U+201C LEFT DOUBLE QUOTATION MARK"),
        (f'"{TITLE}"', f"‘{TITLE}’", 2, "U+2018 LEFT SINGLE QUOTATION MARK"),
        ('sync"', "sync”", 6, "U+201D RIGHT DOUBLE QUOTATION MARK"),
        (TEXT, f"{TEXT}\u3000", 7, "U+3000 IDEOGRAPHIC SPACE"),
        (TEXT, f"```toml\n{TEXT}```\n", 1, "Markdown fences"),
    ],
)
def test_look_alike_character_is_refused_with_its_line_and_name(load, old, new, line, cause):
    with pytest.raises(InputError, match=rf"line {line}: .*{re.escape(cause)}"):
        load(TEXT.replace(old, new))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("30", "30s", "put a duration in quotes"),
        ("30", "「30」", "U+300C LEFT CORNER BRACKET"),
        ("30", "", "line 4"),
        ("30", "-3", "steps[0].for_s: expected at least 0"),
        ("30", "nan", "steps[0].for_s: expected a number"),
        ("30", "true", 'steps[0].for_s: expected a duration, such as "30s"'),
        ("1500", '"0.5ms"', "steps[0].delay_ms: expected a whole number of ms"),
        ("for_s", "for", "steps[0]: unknown key 'for' (did you mean 'for_s'?)"),
        ("for_s = 30", "", "steps[0]: missing key 'for_s'"),
    ],
)
def test_toml_load_error_names_the_file_and_the_cause(load, old, new, message):
    with pytest.raises(InputError, match=rf"plan\.toml: .*{re.escape(message)}"):
        load(TEXT.replace(old, new))


def test_inline_table_may_span_lines(load):
    text = 'steps = [{\n  for_s = 30,\n  delay_ms = 1500,\n}]\ntitle = "t"\n'
    assert load(text) == Plan("t", (Step(30, 1500),))
    assert toml_text.find_line(text, "title") == 5


@pytest.mark.soak(ci=True)
def test_oversized_and_binary_files_are_refused_in_one_short_line(load):
    assert load("#" * files.MAX_BYTES) == Plan()
    for content, message in [
        ("#" * (files.MAX_BYTES + 1), "larger than the limit of 1,048,576 bytes"),
        ("a = " + "[" * 1000 + "]" * 1000, "limit of 16 levels"),
        ('"a".' * 30_000 + "a = 1", "limit of 16 levels"),
        ("a = " + "9" * 5000, "too many digits"),
        ('a = "' + '\\"' * 50_000, "line 1"),
        (b"\3\4\0\0\0\0\xff", "save it as UTF-8"),
        (b"PK\3\4\0\0\0\0\xff", "is an Excel workbook"),
    ]:
        with pytest.raises(InputError, match=rf"plan\.toml: .{{0,80}}{message}.{{0,220}}\Z"):
            load(content)


@pytest.mark.parametrize("examples", soak_except([60, 300], 60))
def test_valid_toml_parses_the_same_as_with_tomllib(examples):
    @seed(1)
    @settings(max_examples=examples)
    @given(st.lists(st.sampled_from([*"\"'\\#＃“”‘’　１[.\n", "\n```\n", '""', "''"])).map("".join))
    def check(text):
        assert toml_text.parse(f"a = {json.dumps(text, ensure_ascii=False)}") == {"a": text}
        for mark in ('"', "'", '"""', "'''"):
            document = f'a = {mark}{text}{mark}\nb = "１"'
            try:
                expected = tomllib.loads(document)
            except tomllib.TOMLDecodeError:
                continue
            assert toml_text.parse(document) == expected

    check()


@pytest.mark.parametrize("examples", soak_except([60, 300], 60))
def test_randomly_edited_toml_parses_or_raises_an_input_error(examples):
    @seed(1)
    @settings(max_examples=examples)
    @given(st.integers(0, len(TEXT)), st.integers(0, 9), st.text("\"'“[]{}=.,\\\n\r1a", max_size=4))
    def check(at, removed, inserted):
        with suppress(InputError):
            table = toml_text.parse(TEXT[:at] + inserted + TEXT[at + removed :])
            assert isinstance(schema.convert(table, Plan), Plan)

    check()


@pytest.mark.parametrize("encoding", ["utf-8", "euc-jp", "cp932"])
def test_python_file_is_read_in_its_declared_encoding(tmp_path, encoding):
    text = f"#!/usr/bin/python3\n# -*- coding: {encoding} -*-\nname = '本番ソフト'\n"
    (tmp_path / "bank.py").write_bytes(text.encode(encoding))
    assert files.read_text(tmp_path / "bank.py") == text


@pytest.mark.parametrize("first_line", ["", "# coding: utf-8", "# coding: unknown"])
def test_python_file_that_python_cannot_decode_is_refused(tmp_path, first_line):
    (tmp_path / "bank.py").write_bytes(f"{first_line}\n\nname = '本番'\n".encode("cp932"))
    with pytest.raises(InputError, match=r"bank\.py: .*save it as UTF-8"):
        files.read_text(tmp_path / "bank.py")


@seed(1)
@settings(max_examples=100)
@given(
    st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff") | st.sampled_from("店＝Aｱ"))
)
@example("店＝A")
@example("# coding: cp932 店")
def test_valid_utf_8_is_always_read_as_utf_8(name):
    for text in (name, f"merchant,name,contracts\nM1,{name},credit\n"):
        assert files.decode(text.encode()) == (text, "UTF-8")
        assert files.decode(text.encode("utf-8-sig")) == (text, "UTF-8")


@pytest.mark.parametrize("name", ["髙﨑㈱①", "ｶ)ﾔﾏﾀﾞ", "龠鬮＝A"])
@pytest.mark.parametrize("encoding", ["CP932", "UTF-16"])
def test_rare_name_is_read_as_japanese_excel_saves_it(name, encoding):
    assert files.decode(f"M1,{name}".encode(encoding)) == (f"M1,{name}", encoding)


@pytest.mark.parametrize(
    "data",
    [
        "a,店".encode("utf-16-le"),
        "a,b".encode("utf-16-be"),
        "a,店".encode("utf-8-sig")[:-1],
        b"a\xa0",
    ],
    ids=["UTF-16 LE without BOM", "UTF-16 BE without BOM", "cut short", "Latin-1"],
)
def test_bytes_in_no_supported_encoding_are_refused(data):
    with pytest.raises(InputError, match="save it as UTF-8"):
        files.decode(data)
