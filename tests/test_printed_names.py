"""A name that one command prints is accepted by the others."""

import shutil

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import json

from deploy.cli import options
from deploy.inputs.values import InputError
from deploy.operations.alarms.types import ALARM_TYPES
from deploy.topology import DEFAULT, TopologyError, find, rules
from loadtest.availability.assumptions import load_assumptions
from loadtest.cli.load import load
from loadtest.cli.review import parse_scenarios
from loadtest.cli.validate.command import validate
from loadtest.drills.definition import aliases, drill
from loadtest.drills.faults import FAULTS, Fault
from loadtest.review.plan import Plan
from loadtest.review.scenarios import SCENARIOS


def drill_with(step="heal", **thresholds):
    return drill.from_plain({"title": "ours", "steps": [step], "thresholds": thresholds})


@pytest.mark.parametrize(
    "design",
    [
        "renewed-3node",
        "renewed-5node",
        "renewed-3node+acquirers",
        "legacy-2node",
        "postgres-two-sites",
        "ours.toml",
        "mine-3node.toml",
    ],
)
def test_every_topology_of_a_review_is_found_by_its_name(design, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("ours.toml", "mine-3node.toml"):
        (tmp_path / name).write_text(DEFAULT.read_text().replace('"renewed"', '"ours"'))
    reviewed = Plan(nodes=(2, 5)).with_topologies([design], None).all_topologies()
    assert len(reviewed) > 2
    assert {name: find(name) for name in reviewed} == reviewed


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("one-site-3node-async", "no standby"),
        ("renewed-3node-9-copies", "copies_min"),
        ("renewd-2node", "did you mean 'renewed-3node'"),
        ("majority-2+2+1", "kessai availability"),
        ("ours-2node", "ours-3node.toml or ours-5node.toml"),
    ],
)
def test_an_impossible_topology_name_is_refused_with_its_cause(name, cause, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for size in (3, 5):
        (tmp_path / f"ours-{size}node.toml").touch()
    with pytest.raises(TopologyError, match=cause):
        find(name)


@settings(derandomize=True, max_examples=40, deadline=None)
@given(
    st.sampled_from(["renewed", "legacy-2node", "postgres-two-sites", "[*"]),
    st.lists(st.sampled_from(["-1node", "-0node", "-async", "-0-copies", "-one-copy"]), max_size=3),
)
def test_any_suffixes_give_a_valid_topology_or_an_error(base, suffixes):
    try:
        found = find(base + "".join(suffixes))
    except TopologyError:
        return
    assert not list(rules.broken(found))


def test_a_local_cluster_keeps_a_name_that_a_derived_topology_has(tmp_path, monkeypatch):
    monkeypatch.setattr(options, "CLUSTERS", tmp_path)
    assert options.TopologyFile()("renewed-5node") == find("renewed-5node")
    (tmp_path / "renewed-5node").mkdir()
    (tmp_path / "renewed-5node" / "topology.json").write_bytes(json.encode(find("legacy-2node")))
    assert options.TopologyFile()("renewed-5node").cluster == "legacy"
    monkeypatch.chdir(tmp_path / "renewed-5node")
    shutil.copy(DEFAULT, "renewed-5node.toml")  # nor does an implied `.toml` take it
    assert options.TopologyFile()("renewed-5node").cluster == "legacy"


@pytest.mark.parametrize(("name", "status"), [("renewed-2node", 0), ("renewd-2node", 1)])
def test_validate_takes_a_topology_name(name, status):
    assert CliRunner().invoke(validate, [name], catch_exceptions=False).exit_code == status


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_and_the_drill_with_its_faults_take_each_others_name(name):
    if name in aliases.SCENARIOS_WITHOUT_DRILL:
        with pytest.raises(drill.DrillError, match=f"review --scenario {name}"):
            drill.find(name)
        return
    found = drill.find(name)
    faults = tuple(step for step in found.steps if isinstance(step, Fault))
    if name == "site-fleet":  # only the drill's larger fleet needs a slower leader
        limit, faults = faults[0], faults[1:]
        assert limit.__struct_config__.tag == "limit-cpu"
    assert SCENARIOS[name].faults in ((), faults)
    assert parse_scenarios(found.name) == (name,)


def test_every_alias_is_a_printed_name_of_something_that_exists():
    for code, name in aliases.ALARM_DRILLS.items():
        assert code in ALARM_TYPES
        assert drill.find(code).name == name
    for alias, name in aliases.FAULT_ALIASES.items():
        assert alias in {*ALARM_TYPES, *SCENARIOS} - {*FAULTS, *drill.STEPS}
        assert name in FAULTS
    step = {"do": "Disk_Full", "target": "leader"}
    assert drill_with(step).steps == (FAULTS["full-disk"]("leader"),)


def test_a_mistyped_drill_or_step_gets_a_short_suggestion():
    with pytest.raises(drill.DrillError, match=r"^.{,60}'site-hangs'.{,60}$"):
        drill.find("site-hang")
    with pytest.raises(InputError, match=r"^.{,60}'disk-full'.{,60}$"):
        drill_with("disk-ful")


def test_downtime_has_one_name_in_drills_targets_and_load(tmp_path):
    assert drill_with(max_downtime_ms="2s") == drill_with(longest_gap_ms=2000)
    (file := tmp_path / "ours.toml").write_text('[targets]\nmax_downtime_ms = "2s"')
    assert load_assumptions(file).targets.rto_s == 2
    for option in ("--max-downtime-ms", "--max-gap-ms"):
        context = load.make_context("load", [option, "2s"], resilient_parsing=True)
        assert context.params["max_downtime_ms"] == 2000


def test_a_downtime_limit_under_both_names_is_refused(tmp_path):
    with pytest.raises(InputError, match="longest_gap_ms"):
        drill_with(max_downtime_ms=1, longest_gap_ms=2)
    (file := tmp_path / "ours.toml").write_text("[targets]\nmax_downtime_ms = 1\nrto_s = 2")
    with pytest.raises(InputError, match="rto_s"):
        load_assumptions(file)
