"""Long measurements check the machine first."""

import subprocess
import sys
from itertools import chain, count, repeat
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from loadtest.cli import compare, machine_check, review
from loadtest.cli.bench import commands as bench
from loadtest.cli.drill.capacity import capacity
from loadtest.cli.machine_check import ALLOW_BUSY, warn_if_busy
from loadtest.runs import machine_load
from loadtest.runs.cpu_quota import Quota
from loadtest.runs.machine import Reading


@pytest.fixture
def use(monkeypatch):
    """Turns the check on, and returns a function that sets its samples; the last one repeats."""
    monkeypatch.delenv(ALLOW_BUSY)

    def set_samples(*shares, cores=2):
        sample = Mock(side_effect=chain(shares, repeat(shares[-1])))
        monkeypatch.setattr(machine_check, "sample_busy_share", sample)
        monkeypatch.setattr(machine_load.os, "sched_getaffinity", lambda _: set(range(cores)))
        return sample

    return set_samples


@pytest.mark.parametrize(
    ("shares", "cores", "warns"),
    [
        ([0.05], 2, False),
        ([1.0, 1.0, 1.0, 1.0, 0.05], 2, False),
        ([0.5], 2, True),
        ([0.9, 0.1, 0.9], 2, True),
        ([0.5], 16, False),
        ([0.9], 16, True),
    ],
)
def test_only_lasting_work_that_leaves_few_cores_gets_a_warning(use, capsys, shares, cores, warns):
    use(*shares, cores=cores)
    warn_if_busy()
    output = capsys.readouterr()
    assert (f"{shares[-1]:.0%} of its {cores} " in output.err) is warns
    assert not output.out


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (review.review, []),
        (compare.compare, ["--quick"]),
        (capacity, []),
        (bench.bench, []),
        *((bench.bench, [name]) for name in bench.bench.commands),
    ],
)
def test_long_command_checks_the_machine_before_it_measures(
    use, monkeypatch, tmp_path, command, arguments
):
    use(0.99)
    monkeypatch.chdir(tmp_path)
    for module, name in ((review, "enter"), (compare, "enter"), (compare, "choose")):
        monkeypatch.setattr(module, name, Mock())
    monkeypatch.setattr("loadtest.cli.bench.fleet.enter_namespace", Mock())
    monkeypatch.setattr(compare, "STATE", tmp_path)
    monkeypatch.setattr(machine_check, "is_too_busy", Mock(side_effect=SystemExit(77)))
    assert CliRunner().invoke(command, arguments, catch_exceptions=False).exit_code == 77


def test_variable_skips_the_check(use, monkeypatch):
    sample = use(0.99)
    monkeypatch.setenv(ALLOW_BUSY, "1")
    warn_if_busy()
    assert not sample.called
    monkeypatch.setenv(ALLOW_BUSY, "0")
    warn_if_busy()
    assert sample.called
    monkeypatch.setenv(ALLOW_BUSY, "maybe")
    assert ALLOW_BUSY in CliRunner().invoke(capacity).stderr


@pytest.mark.parametrize(("pids", "warns"), [({}, True), ({2**30: "a1"}, False)])
def test_cluster_under_test_is_not_other_work(monkeypatch, capsys, pids, warns):
    """One process, whose id no real one can have, uses one of two cores."""
    readings = (Reading(n, 2, 2 * n, n, 0, None, {2**30: (0, n)}) for n in count())
    monkeypatch.delenv(ALLOW_BUSY)
    monkeypatch.setattr(machine_load, "read_counters", readings.__next__)
    monkeypatch.setattr(machine_load, "time", Mock())
    monkeypatch.setattr(machine_load, "count_cores", lambda: 2)
    warn_if_busy(Mock(names_by_pid=lambda: pids))
    assert bool(capsys.readouterr().err) is warns


@pytest.mark.parametrize(
    ("cores", "quotas", "workers"),
    [(64, [], 64), (64, [4, 1.5], 2), (64, [0.1], 1), (2, [8], 2)],
)
def test_workers_fit_the_affinity_and_the_quotas(monkeypatch, tmp_path, cores, quotas, workers):
    monkeypatch.setattr(machine_load, "count_cores", lambda: cores)
    found = {Quota(tmp_path, each) for each in quotas}
    monkeypatch.setattr(machine_load, "find_quotas", lambda pid: found)
    assert machine_load.count_workers() == workers


@pytest.mark.soak(ci=True)
def test_sim_and_mutants_default_to_one_worker_on_one_allowed_core():
    script = (
        "import os; os.cpu_count = lambda: 97\n"
        "os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])\n"
        "from loadtest.cli.main import main\n"
        "for name in ('sim', 'mutants'):\n"
        "    print(main.get_command(None, name).make_context(name, []).params['jobs'])"
    )
    printed = subprocess.check_output([sys.executable, "-c", script], cwd=PROJECT, text=True)
    assert printed.split() == ["1", "1"]
