"""With several processes, a scenario's gate is never skipped, and never judges a part."""

import pytest

from loadtest.load.scenario_failures import ScenarioError
from loadtest.load.scenario_processes import check_source

MASTER = "isinstance(environment.runner, MasterRunner)"
WORKER = "isinstance(environment.runner, runners.WorkerRunner)"


def check(body, processes=2):
    lines = "".join(f"    {line}\n" for line in body.splitlines())
    check_source("shop.py", f"def listener(environment):\n{lines}", processes)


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


def test_single_worker_has_all_the_statistics():
    check("assert environment.stats.total.num_failures < 10", processes=1)
