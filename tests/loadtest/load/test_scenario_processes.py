"""With several processes, a scenario's gate is never skipped, and never judges a part."""

import pytest

from loadtest.client import request
from loadtest.load.scenario.failures import Failures, ScenarioError
from loadtest.load.scenario.processes import MasterCheck, read_users_modules

MASTER = "isinstance(environment.runner, MasterRunner)"
WORKER = "isinstance(environment.runner, runners.WorkerRunner)"
HELPERS = """
import json, requests, shop, slo.gates
from locust.stats import get_stats_summary
from slo import Budget as Allowance
from sys import exit as leave
ROWS, NOTES = [], []
BUDGET = Allowance()
def gate(): assert ROWS and not state.has_failed and count() < 5
def watch(environment): gate()
def describe(environment): print(NOTES)
"""


def check(body, processes=2):
    lines = "".join(f"    {line}\n" for line in body.splitlines())
    sources = {"shop.py": f"def count(environment):\n{lines}", "helpers.py": HELPERS}
    warnings = []
    MasterCheck(Failures("shop.py"), processes, warnings.append).check_sources(sources)
    return warnings


@pytest.mark.parametrize(
    "body",
    [
        f"if {MASTER}: gate()",
        f"if {MASTER} and is_ci: gate()",
        f"if {MASTER} or {WORKER}: gate()",
        f"if not {MASTER}: return\ngate()",
        f"if not {MASTER}: read_rows()\nelse: gate()",
        "if isinstance(runner, (MasterRunner, WorkerRunner)): gate()",
        "if environment.parsed_options.master: gate()",
        "assert environment.stats.total.num_failures < 10",
        f"if {MASTER}: environment.process_exit_code = 1",
        f"if {MASTER}: sys.exit(1)",
        f"if {MASTER}: gevent.spawn(watch, environment)",
        f"if {MASTER}: state.has_failed = True",
        f"if {MASTER}: limit = 1\nassert limit",
        f"if {WORKER}: ROWS.append(1)",
        f"if {WORKER}: del ROWS[::2]",
        f"if {MASTER}: setattr(state, 'has_failed', True)",
        f"if {MASTER}: leave(1)",
        f"if {MASTER}: lib.judge(environment)",
        f"if {MASTER}: gevent.spawn(slo.gates.follow, environment)",
        f"if {MASTER}: events.quitting.add_listener(slo.gates.judge)",
        f"if {MASTER}: import gates",
        f"if {MASTER}: subprocess.run(['./reconcile'], check=True)",
        "BUDGET.spend(environment.stats.total.fail_ratio)",
        "TestCase().assertLess(environment.stats.total.fail_ratio, 0.01)",
        "print(lib.judge(environment.stats))",
        "total = environment.stats.total\nif total.fail_ratio: raise ValueError",
        "return environment.stats.total.num_failures",
        "print(judge(environment.stats))",
        "judge(environment.runner.stats)",
        "judge(environment.stats); environment.stats.reset_all()",
        "judge(arguments['environment'].stats)",
        "assert e.stats.total.fail_ratio < 0.01",
        "assert len(environment.runner.errors) < 3",
    ],
)
def test_gate_that_would_be_skipped_or_partial_is_refused_with_its_line(body):
    with pytest.raises(ScenarioError, match=r"^shop\.py:2: "):
        check(body)


@pytest.mark.parametrize(
    "body",
    [
        f"if {MASTER}: return\nread_rows()",
        f"if not {MASTER}: read_rows()",
        f"if {MASTER}: print('master')\nelif {WORKER}: print('worker')\nelse: gate()",
        f"if {MASTER} or isinstance(runner, LocalRunner): gate()",
        "if isinstance(runner, (MasterRunner, LocalRunner)): gate()",
        "environment.stats.reset_all()",
        "if row.master: count(lambda: self.stats.total, locust.stats.CSV_STATS_INTERVAL_SEC)",
    ],
)
def test_code_that_works_in_every_process_is_accepted(body):
    check(body)


@pytest.mark.parametrize(
    "body",
    [
        f"if {MASTER}: environment.role = 'master'",
        f"if {MASTER}: NOTES.append(1); describe(environment)",
        f"if {MASTER}: name = 'master'; print(name)\ngate()",
        "logging.info('%s', round(environment.stats.total.fail_ratio)); gate()",
        f"if {MASTER}: import csv, helpers; helpers.describe(environment)",
        f"if {MASTER}: gevent.spawn(describe, environment); log.info('%s', environment.runner)",
        f"if {MASTER}: subprocess.run(['./notify'], check=False)",
        "stats = environment.stats.serialize_stats(); requests.post(URL, json.dumps(stats))",
        "print(get_stats_summary(environment.stats))",
        "print('{}'.format(environment.stats.total.get_response_time_percentile(0.9))); gate()",
        "total = environment.stats.total\nfile.write(str(total.num_requests))",
    ],
)
def test_code_that_cannot_decide_the_result_only_warns(body):
    assert any("shop.py:2: " in warning for warning in check(body))


def test_listener_that_needs_a_master_is_refused_only_if_it_can_decide():
    source = "def greet(): print('hello')\ndef gate(): assert False"
    listeners = {}
    exec(compile(source, "shop.py", "exec"), listeners)
    master_check = MasterCheck(Failures("shop.py"), 2, print)
    master_check.check_listener(listeners["greet"], "cannot fire")
    master_check.check_sources({"shop.py": source})
    with pytest.raises(ScenarioError, match="cannot fire"):
        master_check.check_listener(listeners["gate"], "cannot fire")


def test_kessais_modules_are_not_the_users():
    assert read_users_modules([request]) == {}


def test_single_worker_has_all_the_statistics():
    check("assert environment.stats.total.num_failures < 10", processes=1)
