"""An error in an assumptions file names its line."""

import random

import pytest

from deploy.inputs.toml_text import find_line
from deploy.inputs.values import InputError
from loadtest.availability.assumptions import load_assumptions


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[prices]\nsite = 1\nsever = 2", "line 3: prices: unknown key 'sever'.*'server'"),
        ('[prices]\n\n# server = 1\nserver = "12OO"\nsite = 1', "line 4: prices.server"),
        ("[prices]\r\nserver = -1\r\n", "line 2: prices.server"),
        ("[prices]\nserver = 1,200,000", "line 2: "),
        ("[prices]\nsite = 1\n[target]\nrto_s = 1", "line 3: unknown key 'target'"),
        ("[targets]\nrto = 30", "line 2: targets: unknown key 'rto'"),
        ("[targets]\nrto_s ＝ 1", "line 2: .*FULLWIDTH EQUALS SIGN"),
        ("targets.availability_percent = 999.99", "line 1: targets.availability_percent"),
        ("\ntargets = { p99_ms = true }", "line 2: targets.p99_ms"),
        ('[prices]\nsite = 1\n[topology."a.toml".prices]\nsite = "x"', "line 4: topology.a.toml"),
        ("[topology.old.node]\n[topology.old.price]", "line 2: topology.old: unknown key"),
        ('\n[node]\nper_year = 900\nduration_s = "24h"', "line 2: node: per_year times"),
    ],
)
def test_mistyped_key_or_value_is_refused_with_its_line(tmp_path, text, message):
    (path := tmp_path / "ours.toml").write_text(text)
    with pytest.raises(InputError, match=rf"ours\.toml: .*{message}"):
        load_assumptions(path)


def test_line_is_found_among_values_that_look_like_its_key():
    values = ["1 # [ key = 1", '"""\nkey = 1\n["""', "[\n{ key = 1 },\n]", "'{'\n", "'''\n[t]\n'''"]
    chance = random.Random(1)
    for _ in range(50):
        others = [f"other{number} = {chance.choice(values)}\n" for number in range(6)]
        position = chance.randint(0, len(others))
        before = "key = 0\n[t]\n" + "".join(others[:position])
        text = f"{before}key = {chance.choice(values)}\n" + "".join(others[position:])
        assert find_line(text, "t.key") == before.count("\n") + 1
        assert find_line(text, "t.absent") is None
