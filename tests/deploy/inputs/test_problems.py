"""`kessai validate` lists all of a file's errors at once, and each of them once."""

import json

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
    ],
    ids=["drill keys", "drill values", "targets", "topology keys", "topology rules"],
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
