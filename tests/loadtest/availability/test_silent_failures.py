"""How hangs and vanished hosts enter the yearly estimate."""

import pytest

from deploy.topology import find
from loadtest.availability.assumptions import load_assumptions
from loadtest.availability.estimate import estimate
from loadtest.availability.measurements import MeasuredTopology, Measurement, save_measurements
from tests.loadtest.availability.test_command import run

CRASH = {"leader": Measurement((1,))}
SILENT = {"leader-hangs": Measurement((6, 8)), "leader-vanishes": Measurement((3,))}


@pytest.fixture
def solve(tmp_path):
    def solve(measured, text="[silent]", topology="one-site-3node"):
        (file := tmp_path / "ours.toml").write_text(text)
        return estimate(topology, find(topology), load_assumptions(file), measured)

    return solve


def downtime_s(found, kind="leader"):
    return next(e.downtime_s for e in found.contributors if e.causes == (f"failover.{kind}",))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("share", "mean_s"), [(0, 1), (0.25, 2), (1, 5)])
def test_leader_failover_time_is_a_weighted_mean_of_crashes_and_hangs(solve, share, mean_s):
    crashes, mixed = solve(CRASH), solve(CRASH | SILENT, f"[silent]\nshare = {share}")
    assert downtime_s(mixed) == pytest.approx(mean_s * downtime_s(crashes))
    assert downtime_s(mixed, "handover") == downtime_s(crashes, "handover")
    assert mixed.silent_unknown == []


@pytest.mark.soak(ci=True)
def test_site_failover_downtime_includes_the_time_measured_for_a_hung_site(solve):
    crash, topology = {"site": Measurement((1,))}, "renewed-3node"
    hung = solve(crash | {"site-hangs": Measurement((5,))}, topology=topology)
    crashes = solve(crash, topology=topology)
    assert downtime_s(hung, "site") == pytest.approx(3 * downtime_s(crashes, "site"))
    assert hung.silent_unknown == ["leader"]


def test_modelled_downtime_of_a_hang_is_never_less_than_that_of_a_crash(solve):
    faster = solve(CRASH | {"leader-hangs": Measurement((0.1,))})
    assert downtime_s(faster) == downtime_s(solve(CRASH)) > 0


@pytest.mark.parametrize("table", ["failover", "silent"])
def test_user_measured_failover_time_overrides_the_drill_measurement(solve, table):
    found = solve(CRASH | SILENT, f'[{table}]\nleader_s = 30\nmeasured = "incident log"')
    assert found.inputs[f"{table}.leader_s"].value == 30


@pytest.mark.parametrize(("measured", "warns"), [(CRASH, True), (CRASH | SILENT, False)])
def test_availability_command_warns_if_no_hang_was_measured(tmp_path, measured, warns):
    stored = MeasuredTopology("mine", find("one-site-3node"), measured)
    save_measurements(tmp_path / "measurements.json", [stored])
    assert ("counts as a crash" in run("--results", tmp_path).stdout) is warns


def test_silent_failure_share_above_one_is_refused(tmp_path):
    """The assumed share of failures that are hangs rather than crashes cannot exceed 100%."""
    (file := tmp_path / "ours.toml").write_text("[silent]\nshare = 50")
    assert "silent.share: expected at most 1" in run(file).stderr
