"""`kessai load` checks the money unless told not to, and takes a drill's limits."""

import click
import pytest

from loadtest.drills.definition.thresholds import Thresholds
from loadtest.evidence.ruling import Ruling
from loadtest.verdicts.metrics import Metric
from tests.compatibility.command_line import kessai
from tests.loadtest.invented_runs import (
    judge_checked_load,
    judge_load,
    parse_options,
    sales,
)
from tests.loadtest.own_system.shop import Shop

CHARGES_TWICE = """
def charges(self, prefix):
    rows = read_book()
    return rows + rows[10:11]
"""


@pytest.mark.soak(ci=True)
def test_duplicate_charge_fails_without_any_option(tmp_path):
    shop = Shop(tmp_path)
    shop.shorten_quiet_period()
    done, result = shop.load("--rate=20", "--duration=1", "--pattern=constant")
    assert (done.returncode, result["ruling"]) == (0, "pass")
    shop.write(CHARGES_TWICE)
    (tmp_path / "book").unlink()
    done, result = shop.load("--rate=20", "--duration=1", "--pattern=constant")
    failed = [each["checker"] for each in result["findings"] if each["verdict"] == "fail"]
    assert (done.returncode, failed) == (1, ["extra_charge"])


@pytest.mark.soak(ci=True)
def test_system_without_charges_is_refused_before_any_payment(tmp_path):
    shop = Shop(tmp_path)
    shop.write("charges = None")
    done, _ = shop.load()
    assert (done.returncode, "--no-verify" in done.stderr) == (2, True)
    assert not (tmp_path / "book").exists()
    done, result = shop.load("--rate=20", "--duration=1", "--pattern=constant", "--no-verify")
    assert (done.returncode, result["findings"]) == (0, [])


def test_cluster_whose_ledger_cannot_be_read_is_refused_before_any_payment(
    cli_harness, monkeypatch
):
    monkeypatch.setattr("loadtest.runs.collect._ATTACH_S", 0)
    done = kessai("load", "--topology", cli_harness.topology)
    assert (done.exit_code, "--no-verify" in done.stderr) == (2, True)
    assert (cli_harness.api.ledger, list(cli_harness.home.glob("load/*"))) == ({}, [])


def test_run_whose_ledgers_are_missing_cannot_pass(tmp_path):
    assert judge_load(tmp_path, sales(), verify=False).ruling is Ruling.PASS
    assert judge_load(tmp_path, sales(), verify=True).ruling is Ruling.INCONCLUSIVE


def test_checks_of_the_money_follow_those_of_the_traffic():
    first, *_, last = judge_checked_load(sales()).measured_checks
    assert (first.metric, last.metric) == (Metric.APPROVED, Metric.VIOLATIONS)


def test_limit_takes_the_thresholds_of_a_drill_that_need_no_fault():
    given = "failed=0", "new_leader=false", "acquirer_p99_ms=0.3s", "rto_s=2"
    assert parse_options(*(f"--limit={each}" for each in given)) == Thresholds(
        failed=0, new_leader=False, acquirer_p99_ms=300, longest_gap_ms=2000
    )


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--limit=resumed_ms=5", "resumed_ms"),
        ("--limit=faild=0", "failed"),
        ("--limit=failed=-1", "failed"),
        ("--limit=p99_ms=nan", "p99_ms"),
        ("--limit=new_leader=perhaps", "new_leader"),
        ("--limit=undecided_percent=101", "undecided_percent"),
        ("--limit=failed=0 --limit=failed=1", "twice"),
        ("--limit=max_p99_ms=5 --max-p99-ms=6", "twice"),
        ("--limit=p99_ms=5 --max-p99-ms=6", "max_p99_ms"),
    ],
)
def test_unusable_limit_is_refused_by_name(options, named):
    with pytest.raises(click.UsageError, match=named):
        parse_options(*options.split())


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--profile=ramp --limit=max_backlog_ms=500", "cannot be used with a ramp"),
        ("--limit=acquirer_p99_ms=500", "no acquirer"),
    ],
)
def test_limit_that_the_run_cannot_measure_is_refused(cli_harness, options, named):
    done = cli_harness.run("load", *options.split())
    assert (done.exit_code, named in done.stderr) == (2, True)
