"""A long verdict shows the time left, survives Ctrl-C, and spares its report the history."""

import threading

import pytest

from loadtest.bench import generated_run, verdict
from loadtest.reports import load_test
from loadtest.runs import countdown
from tests.loadtest.own_system.shop import Shop


def test_time_left_follows_the_speed_of_the_finished_steps():
    times_s = iter([0, 4, 20, 30, 200])
    steps = countdown.Countdown({"read": 10, "check": 20, "draw": 10}, times_s.__next__)
    assert steps.describe() == "read: step 1 of 3, about 36 s left"
    steps.begin("check")
    assert steps.describe() == "check: step 2 of 3, about 50 s left"
    assert steps.describe().endswith("about 65 s left"), "an overdue step is not about to end"


def test_only_a_long_computation_shows_its_progress(monkeypatch):
    has_spoken = threading.Event()
    monkeypatch.setattr(countdown, "_EVERY_S", 3600)
    with countdown.counting_down({"read": 1}, lambda text: has_spoken.set()):
        pass
    assert not has_spoken.is_set()
    monkeypatch.setattr(countdown, "_EVERY_S", 0.001)
    with countdown.counting_down({"read": 1}, lambda text: has_spoken.set()):
        assert has_spoken.wait(60)


@pytest.mark.soak(ci=True)
def test_sealed_plots_equal_those_from_the_history(tmp_path, monkeypatch):
    generated_run.write_history(tmp_path, 8_000)
    verdict._judge(tmp_path, 8_000)
    with monkeypatch.context() as patch:
        patch.delattr(load_test.history_file, "scan")
        sealed = load_test.read(tmp_path)
    (tmp_path / "plots.json").write_text("altered")
    drawn = load_test.read(tmp_path)
    for name in ("latency_plot", "usage_plot", "drift", "latency_breakdown"):
        assert getattr(sealed, name) == getattr(drawn, name) is not None


@pytest.mark.soak(ci=True)
def test_verify_finishes_a_verdict_that_was_interrupted(tmp_path, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    shop = Shop(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("loadtest.drills.verdict.evaluation.break_down_run", interrupt)
        done = shop.run("load", "--system", shop.path, "--rate=20", "--duration=1", "--verify")
    (run,) = (shop.state / "load").iterdir()
    assert (done.returncode, f"verify {run.name}" in done.stdout + done.stderr) == (130, True)
    done = shop.run("verify", run.name)
    assert (done.returncode, "were 0 lost payments" in done.stdout) == (0, True)
    assert "CONFIRMED" in shop.run("verify", run.name).stdout
