"""Built-in and user-written drill files, and their validation."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from deploy.clusters.interface import NETWORK
from deploy.clusters.roles import RoleSnapshot
from deploy.clusters.roles import find as find_targets
from deploy.local.kinds import choose
from deploy.local.network.layout import Layout
from deploy.local.network.network import translated
from deploy.state import PROJECT
from deploy.topology import FOLDER as TOPOLOGIES
from deploy.topology import find as find_topology
from loadtest.drills.definition.drill import (
    STEPS,
    Drill,
    DrillError,
    Load,
    ShortForm,
    Thresholds,
    find,
    from_plain,
    load,
)
from loadtest.drills.definition.thresholds import OF_LOAD_TESTS
from loadtest.drills.faults import FAULTS, Fault
from loadtest.drills.steps.base import describe_step
from loadtest.drills.steps.load import Steady


def test_network_faults_of_built_in_drills_target_existing_links_and_switches(
    built_in_drills,
) -> None:
    broken = 0
    for drill in built_in_drills:
        topology = drill.changed(find_topology(drill.topology))
        leader, etcd = topology.nodes[0].name, topology.etcd[0].name
        now = RoleSnapshot(topology, leader, topology.active_site, etcd)
        for step in drill.steps:
            if isinstance(step, Fault) and step.needs & NETWORK:
                impairments = [*step.impairments(topology, find_targets(step.targets, now))]
                translated(Layout(topology), impairments)
                broken += len(impairments)
    assert broken > 20


def test_built_in_drills_are_runnable_and_have_the_documented_thresholds(built_in_drills) -> None:
    drills = {drill.name: drill for drill in built_in_drills}
    for drill in drills.values():
        assert isinstance(drill.steps[0], Steady), drill.name
        assert isinstance(drill.steps[-1], Steady), drill.name
        choose(drill.name, drill.needs, drill.on)
    assert drills["two-crashes"].copies_min == 1
    assert drills["two-crashes-two-copies"].copies_min == 2
    gaps = {"leader-crash": 800, "leader-pause": 1000, "site-loss": 3000, "site-pause": 3500}
    assert {name: drills[name].thresholds.built_in_gap_ms for name in gaps} == gaps
    waits = {"handover": 300, "site-switch": 500}
    assert {name: drills[name].thresholds.longest_wait_ms for name in waits} == waits


# --- a drill of one's own -------------------------------------------------------------------------

GOOD = """
title = "t"
title_ja = "t"
steps = [{ do = "steady", for_s = 1 }]
"""


@pytest.fixture
def drill_file(tmp_path: Path) -> Path:
    return tmp_path / "mine.toml"


def with_step(step: str) -> str:
    return GOOD.replace(" }]", f" }}, {step}]")


def kill(target: str) -> str:
    return with_step(f'{{ do = "kill", target = "{target}" }}')


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("title = ", "line 1"),
        (GOOD.replace('title = "t"', "").replace('title_ja = "t"', ""), "missing key 'title'"),
        (GOOD.replace('"steady"', '"steadi"'), "number 1: .*did you mean 'steady'"),
        (GOOD.replace("for_s", "for_ms"), "'for_ms'.*did you mean 'for_s'"),
        (GOOD.replace("for_s = 1", 'for_s = "soon"'), "number 1: for_s: .*30s"),
        (GOOD.partition("steps")[0], "expected e.g. method ="),
        (GOOD + "method = ['heal']\n", "either `method` or all `steps`"),
        (GOOD.replace("steps", "method").replace("steady", "steadi"), "method, number 1"),
        (GOOD + "surprise = 1\n", "surprise"),
        (GOOD + "load = { rate = 0 }\n", "rate"),
        (GOOD.replace('do = "steady"', 'do = "hold"'), "steady state"),
        (with_step('{ do = "rate", times = 0 }'), "rate times 0: times: expected"),
        (
            with_step('{ do = "lossy", target = "between-sites", share = 2 }'),
            "number 2: share: expected at most 1",
        ),
        (GOOD + "overrides.limits = { log_keep = 1 }\n", "log_keep_entries"),
        (with_step('{ do = "heal", target = "leadr" }'), "did you mean 'leader'"),
        (with_step('{ do = "await", mode = "in-sync" }'), "did you mean 'in sync'"),
        (with_step('{ do = "cutover", to = "dry_run" }'), "did you mean 'dry-run'"),
        (with_step('{ do = "cutover", to = "copy" }'), "begins_as"),
        (with_step('{ do = "hold", for_s = -3 }'), "for_s: expected at least 0, not -3"),
        (with_step('{ do = "hold", for_s = nan }'), "for_s: expected a number"),
        (GOOD + "thresholds.services = 70", "services: expected at most 7, not 70"),
        (GOOD + "thresholds.failed = -1", "failed: expected at least 0"),
        (GOOD + "copies_min = 0", "copies_min"),
        (GOOD + "copies_min = 9", "copies_min"),
        (GOOD + "overrides.timings.eviction_ms = 10", "eviction_ms.*this drill's overrides"),
        (GOOD.replace("steps", "metod"), "did you mean 'method'"),
        (GOOD.replace("steps", "method") + "limits.failed = 0", "did you mean 'thresholds'"),
        (GOOD + 'topology = "moon"\n', "moon"),
        (kill("leeder"), "kill leeder: .*'leeder'; did you mean 'leader'"),
        (kill("moon"), "unknown target 'moon'; available: leader, follower"),
        (kill('leader", also = ["folower"], x = "').replace(', x = ""', ""), "mean 'follower'"),
        (with_step('{ do = "await", active = "c" }'), "unknown site 'c'.* a, b"),
    ],
)
def test_invalid_drill_is_rejected_with_its_file_name_and_the_cause(
    drill_file: Path, text: str, words: str
) -> None:
    drill_file.write_text(text)
    with pytest.raises(DrillError, match=words) as refusal:
        load(drill_file)
    assert str(drill_file) in str(refusal.value)


def test_unknown_target_lists_each_available_one_once(drill_file: Path) -> None:
    drill_file.write_text(kill("moon").replace("kill", "cut"))
    with pytest.raises(DrillError) as refusal:
        load(drill_file)
    assert str(refusal.value).count("between-sites") == 1


def test_short_form_drill_gets_the_standard_warm_up_and_recovery_steps(drill_file: Path) -> None:
    """A drill file that lists only its fault gets default warm-up, repair and recovery steps.

    One language is enough for the title.
    """
    drill_file.write_text('title = "t"\nmethod = [{ do = "cut", target = "between-sites" }]\n')
    drill = load(drill_file)
    assert [describe_step(step).split()[0] for step in drill.steps] == (
        ["steady", "cut", "operators", "hold", "services", "heal", "operators", "whole", "steady"]
    )
    assert drill.load.rate == 50.0
    assert (drill.title, drill.title_ja) == ("t", "t")


def test_drill_lookup_accepts_a_path_and_suggests_drills_for_an_unknown_name(
    drill_file: Path,
) -> None:
    with pytest.raises(DrillError, match="cannot be read"):
        find(str(drill_file))
    drill_file.write_text(kill("b1"))
    found = find(str(drill_file))
    assert (found.name, found.topology) == ("mine", "renewed-3node")
    with pytest.raises(DrillError, match=r"unknown target 'b1'.*in one-site-3node"):
        find(str(drill_file), "one-site-3node")
    with pytest.raises(DrillError, match=r"kessai drill list"):
        find("tea-break")
    with pytest.raises(DrillError, match="did you mean 'leader-crash'"):
        find("leader-crush")
    assert find("leader-crash").title_ja == "リーダーの停止"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp932", "utf-16"])
def test_drill_file_accepts_other_encodings_units_and_full_width_characters(drill_file, encoding):
    drill_file.write_text(
        'title = "訓練"\nsteps = [{ do = "Steady", for_s = "2m" }]\nload.rate = "４０"\n'
        'thresholds.p99_ms = "1.5s"\noverrides.timings.lease_ms = "6s"\n',
        encoding,
    )
    drill = load(drill_file)
    assert (drill.title, drill.steps, drill.load.rate) == ("訓練", (Steady(120),), 40)
    assert (drill.thresholds.p99_ms, drill.overrides.timings) == (1500, {"lease_ms": 6000})


def test_topology_file_is_found_in_the_drill_files_directory(drill_file):
    drill_file.with_name("ours.toml").write_bytes((TOPOLOGIES / "one-site-3node.toml").read_bytes())
    drill_file.write_text(GOOD + 'topology = "ours.toml"')
    assert find_topology(load(drill_file).topology).cluster == "one-site"


KEYS = {key for kind in (Drill, ShortForm, Load, Thresholds) for key in kind.__struct_fields__}
WORDS = st.sampled_from(sorted({*KEYS, *STEPS, *FAULTS, "limits", "all", "target", "for_s", "3s"}))
VALUES = st.recursive(
    WORDS | st.integers() | st.floats() | st.booleans(),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(WORDS, inner, max_size=2),
    max_leaves=4,
)
TABLES = st.dictionaries(WORDS, VALUES, max_size=1)


@pytest.mark.soak(ci=True)
@settings(derandomize=True, max_examples=150)
@given(TABLES, WORDS, TABLES)
def test_arbitrary_toml_table_parses_as_a_drill_or_raises_value_error(top, do, keys):
    with suppress(ValueError):
        assert from_plain({"title": "t", "steps": [{"do": do, **keys}], **top}).steps


def test_drill_file_reference_documents_every_key_and_has_a_valid_example(drill_file):
    page = (PROJECT / "docs" / "drill-files.md").read_text("utf-8")
    assert KEYS - {"name", "is_built_in", *OF_LOAD_TESTS} <= set(re.findall(r"`(\w+)[`.]", page))
    drill_file.write_text(re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0], "utf-8")
    assert load(drill_file).thresholds.longest_gap_ms == 2000
