"""Assumptions for a single topology, and assumptions that the model cannot solve."""

import json
import shutil

import pytest
from msgspec.structs import asdict

from deploy.topology import FOLDER
from loadtest.availability.assumptions import Input, load_assumptions
from loadtest.availability.comparison import assumptions_for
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


def test_assumption_override_for_an_unknown_topology_is_reported(file):
    file.write_text("[topology.legacy-2nod.node]\nper_year = 1")
    assert "did you mean 'legacy-2node'" in run(file, "-t", "one-site-3node").stderr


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
