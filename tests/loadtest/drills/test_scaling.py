"""Built-in time limits grow with a topology that is slower by design, and a user's own do not."""

import pytest
from msgspec.structs import replace

from deploy.topology import FOLDER
from deploy.topology import find as find_topology
from loadtest.drills.definition import built_in_topologies
from loadtest.drills.definition.drill import FOLDER as CATALOGUE
from loadtest.drills.definition.drill import Drill, Thresholds, find
from loadtest.drills.definition.scaling import scale_thresholds
from node.settings import Timings

DEFAULT = find_topology("renewed-3node")
SLOW = replace(DEFAULT, timings=Timings(suspicion_ms=500, eviction_ms=1500))


@pytest.mark.parametrize(
    ("topology", "limit_ms"),
    [
        (DEFAULT, 800),
        (replace(DEFAULT, timings=Timings(suspicion_ms=150, slow_node_ms=500)), 800),
        (SLOW, 2400),
        (replace(DEFAULT, switching=replace(DEFAULT.switching, agree_ms=2000)), 4000),
        (replace(DEFAULT, rtt_ms=10), 1000),
        (find_topology("legacy-2node"), 2500),
    ],
)
def test_built_in_downtime_limit_follows_the_topology(topology, limit_ms):
    assert scale_thresholds(find("leader-crash"), topology).thresholds.longest_gap_ms == limit_ms


def test_latency_limit_grows_with_the_round_trip_but_not_with_timeouts():
    thresholds = scale_thresholds(find("handover"), replace(SLOW, rtt_ms=10)).thresholds
    assert (thresholds.steady_p50_ms, thresholds.longest_wait_ms) == (105, 1100)


def test_limits_of_a_users_drill_are_kept_on_a_slow_topology():
    drill = Drill("t", "t", (), thresholds=Thresholds(longest_gap_ms=800))
    assert scale_thresholds(drill, SLOW) == drill


@pytest.mark.parametrize("claim", ["", "is_built_in = true\n"])
def test_copy_of_a_built_in_drill_is_not_scaled(tmp_path, claim):
    copy = tmp_path / "leader-crash.toml"
    copy.write_text(claim + (CATALOGUE / copy.name).read_text())
    assert scale_thresholds(find("leader-crash"), SLOW).thresholds.longest_gap_ms == 2400
    assert scale_thresholds(find(str(copy)), SLOW).thresholds.longest_gap_ms == 800


def applied(drill, source, topology=DEFAULT):
    return scale_thresholds(replace(drill, topology=source), topology).thresholds


@pytest.mark.parametrize(
    ("name", "built_in_ms", "own_ms"),
    [("leader-crash", 800, 2500), ("leader-pause", 1000, 2000), ("site-loss", 3000, 5000)],
)
def test_tighter_limit_applies_only_to_a_built_in_topology(name, built_in_ms, own_ms):
    for source, limit_ms in (("renewed-3node", built_in_ms), ("renewed-3node.toml", own_ms)):
        thresholds = applied(find(name), source)
        assert (thresholds.longest_gap_ms, thresholds.built_in_gap_ms) == (limit_ms, None)


def test_steady_latency_is_not_limited_on_a_users_topology():
    assert applied(find("handover"), "own.toml").steady_p50_ms is None


@pytest.mark.parametrize(("rtt_ms", "limit_ms"), [(10, 2500), (100, 2800)])
def test_users_topology_gets_the_scaled_limit_only_if_it_is_longer(rtt_ms, limit_ms):
    distant = replace(DEFAULT, rtt_ms=rtt_ms)
    assert applied(find("leader-crash"), "own.toml", distant).longest_gap_ms == limit_ms


@pytest.mark.parametrize("source", ["renewed-3node", "own.toml"])
@pytest.mark.parametrize("built_in_ms", [None, 800])
def test_saved_drill_keeps_a_tight_limit_of_its_own(source, built_in_ms):
    saved = Thresholds(longest_gap_ms=500, built_in_gap_ms=built_in_ms)
    assert applied(replace(find("leader-crash"), thresholds=saved), source).longest_gap_ms == 500


def test_checksums_are_those_of_the_shipped_topologies():
    shipped = built_in_topologies.CHECKSUMS
    assert {name: built_in_topologies.compute_checksum(name) for name in shipped} == shipped


@pytest.mark.parametrize(("line", "limit_ms"), [("# a note", 800), ("rtt_ms = 1", 2500)])
def test_built_in_topology_with_an_edited_setting_is_the_users(
    tmp_path, monkeypatch, line, limit_ms
):
    name = "renewed-3node.toml"
    (tmp_path / name).write_bytes(f"{line}\n".encode() + (FOLDER / name).read_bytes())
    monkeypatch.setattr(built_in_topologies, "FOLDER", tmp_path)
    assert applied(find("leader-crash"), "renewed-3node").longest_gap_ms == limit_ms
