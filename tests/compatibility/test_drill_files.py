"""Drill files of every release load with their original meaning."""

import tomllib

import msgspec
import pytest

from deploy.topology import find as find_topology
from loadtest.drills.definition.drill import from_plain, load
from loadtest.drills.faults.network import Lossy, LossySwitch
from loadtest.drills.steps.repair import Heal, Operators
from loadtest.drills.steps.replication import Await, AwaitInSync
from loadtest.evidence.events import sentence
from loadtest.evidence.ruling import Ruling
from loadtest.verdicts.checks import Status
from tests.compatibility.releases import FIRST, unpack
from tests.loadtest.verification.simulator.drill import play_drill


def old_drill(*steps, **keys):
    """Parse a drill in the old file format with the given steps and top-level keys."""
    return from_plain({"title": "t", "limits": {}, "steps": list(steps), **keys})


@pytest.mark.parametrize(("release", "count"), [(FIRST, 47), ("a6be0eb", 53)])
def test_all_built_in_drills_load(release, count, tmp_path):
    paths = list(unpack(release, "drills", tmp_path).iterdir())
    assert len(paths) == count
    for path in paths:
        written, drill = tomllib.loads(path.read_text("utf-8")), load(path)
        thresholds = written.get("limits") or written.get("thresholds", {})
        assert thresholds.items() <= msgspec.structs.asdict(drill.thresholds).items()
        assert drill.on == written.get("ground", written.get("on"))
        assert from_plain(msgspec.json.decode(msgspec.json.encode(drill))) == drill


@pytest.mark.parametrize(
    ("written", "step"),
    [
        ({"do": "heal"}, Heal(latest=True)),
        ({"do": "heal", "all": False}, Heal(latest=True)),
        ({"do": "heal", "all": True}, Heal()),
        ({"do": "start", "target": "site:a"}, Heal(target="site:a")),
        ({"do": "resume", "target": "a1"}, Heal(target="a1")),
        ({"do": "on-duty", "within_s": 2}, Operators(2)),
        ({"do": "whole"}, AwaitInSync(all_nodes=True)),
        ({"do": "await", "in_sync": 3, "standby_in_sync": 0}, Await(in_sync=3, standby_in_sync=0)),
        ({"do": "lossy", "target": "switch:a/2", "share": 0.3}, LossySwitch("switch:a/2", 0.3)),
        ({"do": "lossy", "target": "between-sites", "share": 0.3}, Lossy("between-sites", 0.3)),
    ],
)
def test_old_drill_file_parses_to_equivalent_steps_and_a_default_rate_of_300(written, step):
    drill = old_drill(written)
    assert (drill.steps, drill.load.rate) == ((step,), 300)


def test_heal_step_in_the_current_drill_format_heals_all_faults():
    """A drill file's `heal` step without a target parses as the step that undoes all faults."""
    assert from_plain({"title": "t", "steps": [{"do": "heal"}]}).steps == (Heal(),)


def test_old_drill_that_overrides_one_timing_keeps_the_old_default_eviction_time():
    """A drill file of an earlier release keeps that release's timeout for evicting a replica."""
    drill = old_drill("heal", overrides={"timings": {"suspicion_ms": 800}})
    assert drill.changed(find_topology(drill.topology)).timings.eviction_ms == 1500


SLOWER = (
    "standby-two-nodes-loss",
    "disk-lost",
    "second-switch-down",
    "intersite-cut",
    "rolling-restart",
    "active-isolated",
)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "name", ["two-crashes-two-copies", *(pytest.param(n, marks=pytest.mark.soak) for n in SLOWER)]
)
def test_drill_in_the_old_file_format_passes_on_the_simulator(name, tmp_path):
    file = unpack(FIRST, "drills", tmp_path) / f"{name}.toml"
    # The upgrade step for an alarm whose wording has changed.
    file.write_text(file.read_text().replace("no switch is possible", "failover is impossible"))
    drill = load(file)
    verdict, log = play_drill(drill, seed=1, keep=tmp_path)
    assert verdict.ruling is Ruling.PASS, "\n".join(map(sentence, log.events))


@pytest.mark.soak(ci=True)
def test_old_drill_that_only_restarts_servers_passes_after_its_upgrade_steps(tmp_path):
    """A repair meets no downtime limit, and a long outage needs its own limit on timeouts."""
    path = unpack(FIRST, "drills", tmp_path) / "power-loss.toml"
    verdict, _ = play_drill(load(path), seed=1, keep=tmp_path)
    missed = {each.metric for each in verdict.measured_checks if each.status is Status.MISSED}
    assert (verdict.ruling, missed) == (Ruling.FAIL, {"downtime_ms", "error_percent"})

    text = path.read_text("utf-8").replace("longest_gap_ms", "failed = 300\nresumed_ms")
    path.write_text(text, "utf-8")
    verdict, log = play_drill(load(path), seed=1, keep=tmp_path)
    assert verdict.ruling is Ruling.PASS, "\n".join(map(sentence, log.events))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("size", [{"in_sync": 2}, {"standby_in_sync": 1}])
def test_drill_await_step_times_out_if_the_in_sync_replica_count_differs(size, tmp_path):
    drill = old_drill({"do": "await", "within_s": 1, **size}, topology="one-site-3node")
    verdict, _ = play_drill(drill, seed=1, keep=tmp_path)
    assert verdict.ruling is not Ruling.PASS
    assert "caught-up replicas" in verdict.course.broken + verdict.course.unplayed
