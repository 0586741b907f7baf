"""The gap between batches follows CPU pressure."""

import pytest

from node.embedded import cpu_pressure
from node.embedded.cpu_pressure import COST_FACTOR, SAMPLE_S, CpuPacer

COST_S = 0.0003


class Machine:
    """Clocks that only the test moves."""

    def __init__(self, cost_s=COST_S):
        self.now_s = self.cpu_s = self.runnable_s = 0.0
        self.cost_s = cost_s
        self.is_saturated = False
        self.pacer = CpuPacer(
            lambda: self.now_s,
            lambda: self.cpu_s,
            lambda: self.runnable_s,
            is_saturated=lambda: self.is_saturated,
        )

    def start_batch(self):
        self.cpu_s += self.cost_s

    def run(self, pressure, samples=30, step_s=1.01 * SAMPLE_S):
        """Start `samples` batches under this CPU pressure, and return the resulting batch gap."""
        for _ in range(samples):
            self.now_s += step_s
            self.runnable_s += pressure * step_s
            self.pacer.run(self.start_batch)
        return self.pacer.gap_s


@pytest.mark.parametrize(("pressure", "costs"), [(0.0, 0), (0.2, 0.25), (0.5, 1), (0.9, 9)])
def test_pause_between_batches_equals_the_expected_cpu_queueing_delay(pressure, costs):
    """The busier the CPU, the longer the node waits to form larger payment batches."""
    assert Machine().run(pressure) == pytest.approx(costs * COST_FACTOR * COST_S)


def test_pause_between_batches_scales_with_the_cpu_cost_of_a_batch():
    assert Machine(3 * COST_S).run(0.5) == pytest.approx(3 * Machine().run(0.5))


def test_pause_between_batches_is_infinite_only_while_the_node_is_saturated():
    """While saturated, the node starts no extra batch before the previous one commits."""
    machine = Machine()
    normal = machine.run(0.2)
    machine.is_saturated = True
    assert machine.pacer.gap_s == float("inf")
    machine.is_saturated = False
    assert machine.pacer.gap_s == normal


def test_pause_between_batches_stays_under_a_second_when_the_event_loop_is_saturated():
    assert 0.03 < Machine().run(1.2) < 1.0


def test_one_cpu_heavy_batch_does_not_lengthen_the_pause_between_batches():
    machine = Machine()
    before = machine.run(0.5)
    machine.cost_s = 0.05
    assert machine.run(0.5, samples=1) == pytest.approx(before)


def test_cpu_pressure_resets_after_an_idle_period():
    machine = Machine()
    machine.run(0.95)
    assert machine.run(0.0, samples=1, step_s=1.0) == 0.0


@pytest.mark.parametrize("content", [None, b"", b"1 x 3"])
def test_runnable_time_falls_back_to_cpu_time_without_schedstat(monkeypatch, tmp_path, content):
    """Without Linux scheduler statistics, CPU demand is measured as plain CPU time."""
    if content is not None:
        (tmp_path / "schedstat").write_bytes(content)
    monkeypatch.setattr(cpu_pressure, "_SCHEDULER_STATISTICS", tmp_path / "schedstat")
    monkeypatch.setattr(cpu_pressure.time, "thread_time", lambda: 2.0)
    assert cpu_pressure.runnable_s() == 2.0


def test_runnable_time_includes_time_spent_waiting_for_a_cpu(monkeypatch, tmp_path):
    """The node's measure of CPU demand includes time spent waiting for a core."""
    (tmp_path / "schedstat").write_bytes(b"2000000000 500000000 17\n")
    monkeypatch.setattr(cpu_pressure, "_SCHEDULER_STATISTICS", tmp_path / "schedstat")
    monkeypatch.setattr(cpu_pressure.time, "thread_time", lambda: 2.0)
    assert cpu_pressure.runnable_s() == 2.5
