"""Simulations with retention: ordinary runs, jumping clocks, and faults that must be detected."""

import json
from collections import Counter
from dataclasses import replace

import pytest
from click.testing import CliRunner

from loadtest.cli import simulate
from loadtest.verification.mutants import catalogue
from loadtest.verification.mutants.mutant import applied
from loadtest.verification.simulator import run
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.faults.generator import FAST_TIMINGS
from loadtest.verification.simulator.faults.nemesis import FaultScheduler
from loadtest.verification.simulator.faults.retention_plans import clocks_jump_a_year
from loadtest.verification.simulator.plan import UNIX_AT_ZERO_MS, Plan, Retention, Setup, Target
from loadtest.verification.simulator.world import World
from node.ledger import retention
from node.ledger.horizon import Horizon, add_days
from node.ledger.tables import Table, decode_record

RETENTION = Retention(days=1, day_ms=400, date_errors=(0, -1), fault_share=0.25)
SETUP = Setup({"a": ("a1", "a2", "a3")}, 2, FAST_TIMINGS, terminals=2, rate=40, safety_ms=4_000)
PLAN = Plan(1, "calm", replace(SETUP, retention=RETENTION), ())
JUMP_MS = 8_000


@pytest.mark.soak(ci=True)
def test_run_deletes_records_and_refuses_late_requests():
    result = run.run_plan(PLAN)
    assert result.violation is None
    assert result.counts[EventKind.DELETED] > 20
    assert result.counts[EventKind.ARCHIVED] > 0


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", [each.name for each in catalogue.SIMULATED if each.retention])
def test_mutant_violates_its_rule(name):
    with applied(mutant := catalogue.find(name)):
        assert run.run_plan(PLAN).violation.invariant == mutant.rule


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("ignored", [retention.OPEN, retention.RECENT, retention.UNRESOLVED])
def test_deleting_what_must_stay_is_detected(monkeypatch, ignored):
    reason_to_keep = retention.Removal._reason_to_keep_record
    monkeypatch.setattr(
        retention.Removal,
        "_reason_to_keep_record",
        lambda *arguments: reason_to_keep(*arguments).replace(ignored, ""),
    )
    assert run.run_plan(PLAN).violation.invariant == "A4"


def run_with_jump(target):
    """Let the clocks of `target` and the archiver jump, and run for fewer dates than are kept."""
    settings = Retention(days=5, day_ms=1_000)
    world = World(1, replace(SETUP, rate=10, retention=settings))
    FaultScheduler(world, clocks_jump_a_year(settings, target, JUMP_MS))
    try:
        world.begin()
        world.run(JUMP_MS)
        world.archiver.clock_error_ms = 365 * settings.day_ms
        world.run(JUMP_MS + 4_500)
    finally:
        world.close()
    return world


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("target", [Target.LEADER, Target.EVERYTHING])
def test_A1_clocks_that_jump_a_year_ahead_delete_nothing_recent(target):
    world = run_with_jump(target)
    settings, observer = world.setup.retention, world.retention_observer
    last_ms = max(line.reply.settled_at_ms for line in world.history.heard if line.reply)
    has_jumped = last_ms - UNIX_AT_ZERO_MS > 365 * settings.day_ms
    assert has_jumped == (target is Target.EVERYTHING)
    deleted = [decode_record(row).receipt for _, row in observer.deleted.scan(Table.RECORD)]
    kept_dates = settings.days - has_jumped  # the jump itself counts as one date
    assert max(each.settled_at_ms for each in deleted) < world.wall_ms(
        -kept_dates * settings.day_ms
    )
    assert observer.highest <= world.business_date(-kept_dates)


@pytest.mark.soak
def test_horizon_calculated_from_a_jumping_clock_is_detected(monkeypatch):
    monkeypatch.setattr(Horizon, "highest_for", lambda self, days: add_days(self.seen[-1], -days))
    with pytest.raises(AssertionError, match="A1: "):
        run_with_jump(Target.EVERYTHING)


@pytest.mark.parametrize(("deleted", "status"), [(0, 1), (3, 0)])
def test_series_passes_only_if_records_were_deleted(monkeypatch, deleted, status):
    result = run.RunResult(PLAN, None, counts=Counter({EventKind.DELETED: deleted}))
    monkeypatch.setattr(run, "run_plan", lambda plan: replace(result, plan=plan))
    outcome = CliRunner().invoke(simulate.sim, ["--retention", "--seeds", "2", "--jobs", "1"])
    assert outcome.exit_code == status
    assert f"deleted {2 * deleted} records" in outcome.output


@pytest.mark.soak
@pytest.mark.parametrize("acquirers", [False, True])
def test_generated_seeds_delete_records_without_a_violation(acquirers):
    # One case uses worker processes, to show that `--retention` reaches them.
    options = ["--acquirers", "--jobs=1"] if acquirers else ["--jobs=2"]
    outcome = CliRunner().invoke(simulate.sim, ["--retention", "--seeds=11", "--json", *options])
    assert outcome.exit_code == 0, outcome.output
    summary = json.loads(outcome.stdout)
    assert summary["violations"] == []
    assert summary["retention"]["runs"] > 11 / 2


@pytest.mark.soak
@pytest.mark.parametrize(
    ("seed", "acquirers"),
    [
        pytest.param(405, False, id="a forced failover leaves out the replica with a snapshot"),
        pytest.param(677, True, id="a payment arrives after its reversal was dismissed"),
        pytest.param(960, True, id="the log's time stands still in a service window"),
    ],
)
def test_seed_that_once_found_a_fault_has_no_violation(seed, acquirers):
    assert run.run_plan(run.plan_for(seed, acquirers=acquirers, retention=True)).violation is None
