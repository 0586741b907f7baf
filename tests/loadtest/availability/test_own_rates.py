"""Assumptions for a single topology, and assumptions that the model cannot solve."""

import json
import shutil

import pytest
from msgspec.structs import asdict

from deploy.topology import FOLDER, find
from loadtest.availability.assumptions import MEAN_RATE, Input, load_assumptions
from loadtest.availability.comparison import assumptions_for
from loadtest.availability.estimate import estimate
from loadtest.availability.measurements import SHIPPED, load_measurements
from tests.loadtest.availability.test_command import run


@pytest.fixture
def file(tmp_path):
    return tmp_path / "ours.toml"


def test_assumption_override_changes_only_the_named_topology_and_key(file):
    """A failure rate set for one topology changes no other topology and no other assumption."""
    own = shutil.copy(FOLDER / "one-site-3node.toml", file.with_name("mine.toml"))
    file.write_text(
        '[node]\nper_year = 3\nduration_s = "2h"\nmeasured = "log"\n'
        "[topology.mine.node]\nper_year = 1\n"
    )
    result = run(file, "-t", own, "-t", "one-site-3node", "--json")
    mine, other = json.loads(result.stdout)["estimates"]
    assert mine["inputs"]["node.per_year"] == asdict(Input(1, False, ""))
    assert mine["inputs"]["node.duration_s"] == asdict(Input(7200, True, "log"))
    assert other["inputs"]["node.per_year"]["value"] == 3
    assert (mine["downtime_s"] < other["downtime_s"], result.stderr) == (True, "")


def test_topology_variants_inherit_the_designs_failure_rates_unless_overridden(file):
    """A topology derived from a design uses that design's failure rates, unless it has its own."""
    file.write_text(
        "[topology.renewed-3node.node]\nper_year = 1\n[topology.renewed-2node.node]\nper_year = 5"
    )
    shared = load_assumptions(file)
    rates = {m.name: assumptions_for(m, shared).node.per_year for m in load_measurements(SHIPPED)}
    names = ("legacy-2node", "renewed-3node", "renewed-3node-manual", "renewed-2node")
    assert [rates[name] for name in names] == [2, 1, 1, 5]


def test_assumption_override_for_an_unknown_topology_is_refused(file):
    file.write_text("[topology.legacy-2nod.node]\nper_year = 1")
    result = run(file, "-t", "one-site-3node")
    assert (result.exit_code, result.stdout) == (2, "")
    assert "did you mean 'legacy-2node'" in result.stderr


@pytest.mark.parametrize(
    ("text", "mean_per_s"),
    [
        ("[targets]\npeak_per_s = 20", 20),
        ("[targets]\npeak_per_s = 2000", 150),
        ("[targets]\npeak_per_s = 20\n[traffic]\npayments_per_s = 4", 4),
    ],
)
def test_assumed_mean_rate_is_at_most_the_peak(file, text, mean_per_s):
    file.write_text(text)
    assert load_assumptions(file).inputs()[MEAN_RATE] == Input(mean_per_s)


@pytest.mark.parametrize("table", ["traffic", "topology.legacy-2node.traffic"])
def test_own_mean_rate_above_the_peak_is_refused(file, table):
    file.write_text(f"[targets]\npeak_per_s = 20\n[{table}]\npayments_per_s = 21")
    result = run(file)
    assert result.exit_code == 2
    assert f"{table}.payments_per_s: a mean of 21 is above targets.peak_per_s" in result.stderr


@pytest.mark.parametrize(("peak_per_s", "factors"), [(200, [0.5]), (300, [0.5, 2])])
def test_mean_rate_is_not_doubled_beyond_the_peak(file, peak_per_s, factors):
    file.write_text(f"[targets]\npeak_per_s = {peak_per_s}")
    found = estimate("", find("one-site-3node"), load_assumptions(file), {})
    assert [each.factor for each in found.variations if each.input == MEAN_RATE] == factors


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[topology.x.nodes]\nper_year = 1", "topology.x: unknown key 'nodes'"),
        ("[topology.x.node]\nper_year = -1", "topology.x.node.per_year: expected at least 0"),
        ("[topology.x]\nnode = 1", "topology.x.node: expected a table"),
        ("[topology]\nx = 1", "topology.x: expected a table"),
        ("[disk]\nshare = 5", "disk.share: expected at most 1"),
        ('[etcd]\nper_year = 1000\nduration_s = "300d"', "etcd: per_year times duration_s"),
        ("[topology.x.disaster]\nper_year = 60", "topology.x.disaster: per_year times"),
    ],
)
def test_invalid_availability_assumption_is_refused_with_its_key(file, text, message):
    file.write_text(text)
    result = run(file)
    assert (result.exit_code, message in result.stderr) == (2, True)
