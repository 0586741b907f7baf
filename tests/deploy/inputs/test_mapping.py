"""The rules of `--map`: how they are parsed, and what they do to a table."""

import json
import random
import shlex

import pytest

from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.tables.mapping import format_rule, read_mapping
from deploy.inputs.tables.vocabulary import AMOUNT, SERVICE, TERMINAL, TYPE
from deploy.inputs.values import InputError, parse_signed_amount

COLUMNS = (AMOUNT, TYPE, SERVICE, TERMINAL, Column("response_code"))
WORDS = (
    "結果",
    "金額(税込)",
    "a b",
    "x.y",
    "iD",
    "1,000",
    "it's",
    '"q"',
    "#2",
    "ｶｰﾄﾞ",
    "$HOME",
    "00",
)


@pytest.fixture
def open_table(tmp_path):
    def open_table(text, *rules):
        path = tmp_path / "t.csv"
        path.write_text(text, encoding="utf-8")
        return CsvTable(path, COLUMNS, read_mapping(rules))

    return open_table


def amounts(table):
    return [row.parse("amount", parse_signed_amount) for row in table]


def random_rules(rng):
    """Return rules that do not contradict each other, by their key's parts."""
    rules = {}
    for _ in range(rng.randint(1, 8)):
        name, word = rng.choice(["amount", "type", "time"]), rng.choice(WORDS)
        single = [("column", name), ("unit", name), ("default", name), ("value", name, word)]
        several = [("keep", word), ("skip", word), ("sheet",), ("ignore", "column")]
        key = rng.choice(single + several)
        rules[key] = rng.sample(WORDS, 1 if key in single else rng.randint(1, 3))
    return rules


def to_toml(rules):
    return "".join(
        f"{'.'.join(map(json.dumps, key))} = {json.dumps(each if each[1:] else each[0])}\n"
        for key, each in rules.items()
    )


@pytest.mark.soak(ci=True)
def test_random_rules_mean_the_same_inline_in_a_file_and_pasted_from_a_message(tmp_path):
    rng, path = random.Random(54), tmp_path / "m.toml"
    for _ in range(200):
        rules = random_rules(rng)
        pairs = [(".".join(key), value) for key, values in rules.items() for value in values]
        mapping = read_mapping(f"{key}={value}" for key, value in pairs)
        assert len(mapping.list_rules()) == len(pairs)
        path.write_text(to_toml(rules), encoding=rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
        assert read_mapping([str(path)]) == mapping
        assert read_mapping(mapping.list_rules()) == mapping
        assert read_mapping(shlex.split(format_rule(*each))[1] for each in pairs) == mapping


@pytest.mark.soak(ci=True)
def test_damaged_rules_raise_only_input_errors(tmp_path):
    rng, path, errors = random.Random(54), tmp_path / "m.toml", 0
    for _ in range(400):
        rules = random_rules(rng)
        is_file = rng.random() < 0.5
        text = to_toml(rules) if is_file else f"{'.'.join(next(iter(rules)))}=x"
        at = rng.randrange(len(text))
        junk = rng.choice(["", "=", ".", "[", "{}", "\n", "\0", "1.5", "[[a]]", "x" * 300])
        text = text[:at] + junk + text[at + rng.randint(0, 5) :]
        path.write_text(text, encoding="utf-8")
        try:
            assert read_mapping([str(path) if is_file else text])
        except InputError:
            errors += 1
    assert 100 < errors < 400


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        (["colum.amount=x"], "did you mean 'column'"),
        (["amount=x"], "a rule starts with column"),
        (["column=x"], "such as column.amount=HEADING"),
        (["column.amount="], "such as column.amount=HEADING"),
        (["value.service=credit"], "such as value.service.iD"),
        (["ignore.row=3"], "column, sheet, line, format"),
        (["ignore.line=0"], "from 1"),
        (["column.amount=a", "column.amount=b"], "contradicts"),
        (["absent.toml"], "cannot be read"),
        (["amount"], "neither a file nor a rule"),
    ],
)
def test_malformed_rule_is_refused(rules, message):
    with pytest.raises(InputError, match=message):
        read_mapping(rules)


@pytest.mark.parametrize(
    "text", ["", "[keep]", "keep.a = []", "keep.a = 1.50", "unit.amount = 1.000", "[[keep]]\na = 1"]
)
def test_mapping_file_with_an_empty_or_ambiguous_value_is_refused(tmp_path, text):
    (tmp_path / "m.toml").write_text(text)
    with pytest.raises(InputError, match=r"m\.toml"):
        read_mapping(["m.toml"], tmp_path)


@pytest.mark.parametrize(
    ("header", "rule", "amount"),
    [
        ("金額,お支払額", "column.amount=お支払額", 2),
        ("amount,Net Total", "column.amount=net_total", 2),
        ("金額,金額(税込)", "column.amount=金額(税込)", 2),
        ("金額,金額(税込)", "column.amount=金額", 1),
        ("金額,金額", "column.amount=金額#2", 2),
        ("金額,取引金額", "ignore.column=金額", 2),
        ("端末,種別", "column.amount=種別", 2),
    ],
)
def test_rule_chooses_the_column(open_table, header, rule, amount):
    table = open_table(f"title\n{header}\n1,2", rule)
    assert [row["amount"] for row in table.scan()] == [str(amount)]
    assert "type" not in table.found


@pytest.mark.parametrize(
    ("header", "cells", "unit", "expected"),
    [
        (
            "金額",
            '1.5\n▲2\n"1,200"\n(3)\n4千円\n500円',
            "千円",
            [1500, -2000, 1200000, -3000, 4000, 500],
        ),
        ("金額(千円)", "0.001", "千円", [1]),
        ("金額", "(万円)\n2", "万円", [20000]),
        ("金額", "108000", "0.01", [1080]),
    ],
)
def test_amounts_are_converted_to_yen(open_table, header, cells, unit, expected):
    assert amounts(open_table(f"{header}\n{cells}", f"unit.amount={unit}")) == expected


@pytest.mark.parametrize("cell", ["1.0005", "2万円", "$2", '"1,5"', "1e3", ".5"])
def test_amount_that_cannot_be_converted_exactly_is_refused(open_table, cell):
    with pytest.raises(InputError, match="line 2: amount"):
        amounts(open_table(f"amount\n{cell}", "unit.amount=千円"))


def test_values_are_replaced_once_and_a_default_fills_the_rest(open_table):
    rules = ("value.type.1=2", "value.type.2=refund", "value.type.ID=x", "default.type=sale")
    table = open_table("amount,type\n1,1\n1,2\n1,ｉＤ\n1,\n1,void", *rules, "default.service=point")
    rows = list(table)
    assert [row["type"] for row in rows] == ["2", "refund", "x", "sale", "void"]
    assert {row["service"] for row in rows} == {"point"}


def test_filtered_rows_are_counted_and_an_unused_value_gets_a_warning(open_table):
    text = "amount,結果,端末\n1,承認,A\n2,否認,A\n3,承認,TEST\n4,承認,B\nend,of,file\n"
    rules = ("keep.結果=承認", "keep.結果=成功", "skip.terminal=test", "ignore.line=6")
    table = open_table(text, *rules)
    assert [row.line for row in table.scan()] == [2, 5]
    assert amounts(table) == [1, 4]
    summary = table.summary()
    assert {reason: lines.first for reason, lines in summary.skipped.items()} == {
        "filtered by '結果'": [3],
        "filtered by '端末'": [4],
        "ignored by --map": [6],
    }
    assert (summary.rows, summary.ignored_columns) == (2, [])
    assert summary.warnings == ["--map 'keep.結果=成功' matches no row"]


def test_filter_does_not_hide_a_row_whose_cells_have_shifted(open_table):
    with pytest.raises(InputError, match="line 3"):
        amounts(open_table("amount,result\n5,ok\n1,200,ok", "keep.result=ok"))


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ("column.amout=fee", "did you mean 'amount'"),
        ("column.type=kind", "no column is headed 'kind'"),
        ("column.amount=net(千円)", "unit.amount=千円"),
        ("value.service.iD=e-money", "column.service=HEADING"),
        ("unit.amount=dollars", "千円"),
        ("unit.terminal=s", "has no unit"),
        ("keep.fees=1", "did you mean 'fee'"),
        ("keep.fee=9", "leaves no rows"),
        ("skip.x=1", "x#2"),
        ("ignore.column=absent", "no column is headed 'absent'"),
        ("ignore.sheet=a", "has no sheets"),
        ("ignore.line=9", "ignore.line=9"),
    ],
)
def test_rule_that_does_not_fit_the_table_is_refused(open_table, rule, message):
    with pytest.raises(InputError, match=message):
        list(open_table("amount,fee,net(千円),x,x\n1,2,3,4,5", rule))


@pytest.mark.parametrize(
    ("cells", "amount"), [("5,", 5), (",7", -7), ("0,-7", -7), ("5,0", 5), ('9,"¥1,000"', -991)]
)
def test_minus_rule_subtracts_the_debit_column(open_table, cells, amount):
    table = open_table(f"in,out\n{cells}", "column.amount=in", "minus.amount=out")
    assert (amounts(table), table.unruled) == ([amount], [])


@pytest.mark.parametrize(("heading", "cause"), [("out", "5 minus x"), ("amount", "already read")])
def test_minus_rule_refuses_what_is_no_debit(open_table, heading, cause):
    with pytest.raises(InputError, match=cause):
        amounts(open_table("amount,out\n5,x", f"minus.amount={heading}"))


def test_long_filter_gives_one_warning_for_its_unused_values(open_table, tmp_path):
    (rules := tmp_path / "m.toml").write_text(f"keep.terminal = {list(range(5000))}")
    table = open_table("amount,terminal\n1,7\n2,x", str(rules))
    assert amounts(table) == [1]
    (warning,) = table.summary().warnings
    assert "4,998 other values" in warning


def test_refusal_names_each_column_without_a_rule(open_table):
    text = "amount,,a,b\n1,2,x,y"
    with pytest.raises(InputError, match="columns '#2', 'a', 'b',"):
        amounts(open_table(text))
    table = open_table(text, "ignore.column=#2", "ignore.column=a", "keep.b=y")
    assert amounts(table) == [1]
    assert table.summary().ruled_columns == ["#2", "a", "b"]


@pytest.mark.parametrize("key", ["expect.Store", "when.sale.expect.Store"])
def test_list_of_expected_values_has_a_limit(tmp_path, monkeypatch, key):
    monkeypatch.setattr("deploy.inputs.tables.mapping._MAX_EXPECTED", 3)
    path = tmp_path / "rules.toml"
    path.write_text(f"{key} = [1, 2, 3]")
    assert len(read_mapping([str(path)]).list_rules()) == 3
    path.write_text(f"{key} = [1, 2, 3, 4]")
    with pytest.raises(InputError, match="more than 3 values"):
        read_mapping([str(path)])
