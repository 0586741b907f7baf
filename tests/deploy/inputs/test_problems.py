"""`kessai validate` lists all of a file's errors at once, and each of them once."""

import json
import random
import re

import pytest

from deploy.inputs.problems import MAX_LISTED
from deploy.topology import FOLDER
from loadtest.drills.definition import drill
from tests.compatibility.command_line import kessai

TOPOLOGY = (FOLDER / "one-site-3node.toml").read_text(encoding="utf-8")

DRILL_KEYS = """
title = "t"
hold_s = "long"
treshold = { downtime = 1, failed = "few" }
method = ["kil", { do = "kill", target = "leader", bogus = 1 }]
"""
DRILL_VALUES = """
title = "t"
load = { rate = 0 }
thresholds = { failed = -1, p99_ms = -1 }
overrides = { timings = { heartbeat = 1 } }
method = [{ do = "kill", target = "z9" }]
"""
DRILL_MIXED = """
title = "t"
hold_s = "long"
load = { rate = 0, terminals = "many", mix = "absent.csv" }
thresholds = { faild = -1, p99_ms = "low" }
method = ["kil", { do = "kill", target = "z9" }]
"""
DRILL_WITH_MISSPELT_STEADY = """
title = "t"
longest_s = 0
steps = ["stedy", "heal"]
"""
DRILL_WITH_UNREADABLE_TOPOLOGY = """
title = "t"
topology = 5
method = [{ do = "kill", target = "tokyo-1" }]
"""
DRILL_FOR_A_SYSTEM = """
title = "t"
copies_min = 1
load = { rate = 0, hedge = true, mix = "absent.csv" }
thresholds = { rto_s = 30, p99 = 1 }
method = [
  { do = "command", target = "db" }, "hael", { do = "command", target = "web" },
  { do = "kill", target = "leader" }, { do = "pause", target = "leader" },
]
"""
ASSUMPTIONS = """[nod]
per_year = -1
[site]
per_year = 1000
duration_s = "24h"
colour = 1
[topology]
odd = 1
legacy-2node.link.per_year = -1
"""
TARGETS = """[targets]
rto = 30
availability_percent = 101
[prices]
server = "dear"
[node]
per_year = -1
[topology.legacy-2node.site]
duration = 1
"""


def errors_of(tmp_path, text):
    (path := tmp_path / "input.toml").write_text(text, encoding="utf-8")
    (result,) = json.loads(kessai("validate", path, "--json").stdout)
    printed = kessai("validate", path)
    assert printed.exit_code == 1
    assert printed.stdout.splitlines() == [f"{path}: invalid: {e}" for e in result["errors"]]
    return result["errors"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (DRILL_KEYS, ["treshold", "hold_s", "number 1", "number 2", "downtime", "failed"]),
        (DRILL_VALUES, ["heartbeat", "load.rate", "p99_ms", "failed", "z9"]),
        (TARGETS, ["line 2: ", "line 3: ", "line 5: ", "line 7: ", "line 9: "]),
        (
            TOPOLOGY.replace("cluster =", "clutser =").replace("metrics =", "metric =", 2),
            ["clutser", "nodes[0]", "nodes[1]"],
        ),
        (
            TOPOLOGY.replace('active_site = "a"', 'active_site = "z"\nrtt_ms = 5')
            + "\n[retention]\ndays = 1\n",
            ["active_site", "rtt_ms", "retention.days"],
        ),
        (
            DRILL_MIXED,
            [
                *("absent.csv", "hold_s", "number 1", "terminals", "faild", "p99_ms"),
                *("load.rate", "failed: expected at least", "z9"),
            ],
        ),
        (DRILL_WITH_MISSPELT_STEADY, ["number 1", "longest_s"]),
        (DRILL_WITH_UNREADABLE_TOPOLOGY, ["topology"]),
        (
            TOPOLOGY.replace('active_site = "a"', 'active_site = "z"\ncolour = 1').replace(
                "metrics =", "metric =", 1
            )
            + '\n[rebuild]\nautomatic = "maybe"\n',
            ["colour", "nodes[0]", "rebuild.automatic", "active_site"],
        ),
        (ASSUMPTIONS, ["'nod'", "topology.odd", "colour", "year, not", "node.per_year", "link"]),
        (
            DRILL_FOR_A_SYSTEM,
            ["absent.csv", "hael", "p99", "kill", "pause", "copies_min", "load.hedge", "load.rate"],
        ),
    ],
    ids=[
        *("drill keys", "drill values", "targets", "topology keys", "topology rules"),
        *("drill keys and values", "misspelt steady", "unreadable topology"),
        *("topology keys and rules", "assumptions", "drill for a system"),
    ],
)
def test_each_mistake_is_listed_once(tmp_path, text, expected):
    errors = errors_of(tmp_path, text)
    assert len(errors) == len(expected), errors
    for subject, error in zip(expected, errors, strict=True):
        assert subject in error, errors


def test_list_of_errors_is_cut_short_and_says_so(tmp_path):
    errors = errors_of(tmp_path, "[targets]\n" + "".join(f"k{n} = 1\n" for n in range(200)))
    assert len(errors) == MAX_LISTED + 1
    assert "more errors" in errors[-1]


def test_drill_accepts_the_downtime_limit_of_a_targets_file():
    raw = {"title": "t", "method": ["heal"], "thresholds": {"rto_s": 30}}
    assert drill.from_plain(raw).thresholds.longest_gap_ms == 30_000


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "text",
    [TOPOLOGY, (drill.FOLDER / "leader-crash.toml").read_text(encoding="utf-8"), ASSUMPTIONS],
    ids=["topology", "drill", "assumptions"],
)
def test_unknown_key_is_listed_whatever_else_is_wrong(tmp_path, text):
    """The checks that follow an error must cope with anything that is left of the file."""
    chance = random.Random(1)

    def damage(setting):
        wrong_value = f"{setting[1]} = {chance.choice(['-1', 'true', '[]', '{}', '[{a = 1}]'])}"
        return chance.choices([setting[0], wrong_value, f"x{setting[0]}"], [8, 1, 1])[0]

    kind = {TOPOLOGY: "topology", ASSUMPTIONS: "assumptions"}.get(text, "drill")
    for _ in range(40):
        damaged = re.sub(r'(\w+) = (?:"[^"\n]*"|-?\d+)', damage, text)
        (path := tmp_path / "input.toml").write_text(f"zzz = 1\n{damaged}", encoding="utf-8")
        (result,) = json.loads(kessai("validate", path, "--kind", kind, "--json").stdout)
        assert "zzz" in result["message"], damaged


def test_drill_without_a_title_is_asked_for_only_one():
    with pytest.raises(ValueError, match="'title'") as refusal:
        drill.from_plain({"method": ["heal"]})
    assert "title_ja" not in str(refusal.value)


@pytest.mark.parametrize(
    ("command", "text", "cause"),
    [
        ("availability", "[prices]\nserver = 1,500,000\n", "is not TOML"),
        ("review --published --assumptions", "[prices\n", "is not TOML"),
        ("status -t", f'{TOPOLOGY}\n[timings]\nheartbeat_ms = "soon"\n', "heartbeat_ms"),
    ],
    ids=["availability", "review", "status"],
)
def test_command_ends_with_the_only_error_of_its_file(command, text, cause, tmp_path):
    """An error that was its own cause made the search for a `PermissionError` run for ever."""
    path = tmp_path / "own.toml"
    path.write_text(text, encoding="utf-8")
    result = kessai(*command.split(), path)
    assert result.exit_code in (2, 3)
    assert cause in result.stderr
