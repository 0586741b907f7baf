"""`kessai load --system`, end to end."""

import json
import os
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from loadtest.cli.load import load
from tests.loadtest.own_system.results import (
    LEAKS,
    WITH_TOKEN,
    affected,
    assert_no_secret,
    count_duplicates,
)
from tests.loadtest.own_system.shop import is_alive
from tests.waiting import until


@pytest.mark.soak
def test_load_test_of_a_correct_system_passes_and_says_when_it_was_listed(shop):
    junit = shop.folder / "load.xml"
    done, result = shop.load("--verify", "--junit", junit)
    assert done.returncode == 0, done.stderr
    assert result["figures"]["repeats"] > 0
    assert result["listing"]["bookings"] == result["figures"]["payments_approved"]
    assert done.stderr.splitlines()[-1].endswith("were 0 lost payments and 0 duplicate charges.")
    assert "payments, as listed" in done.stderr
    cases = {each.get("name") for each in ElementTree.parse(junit).iter("testcase")}
    assert {"missing_charge", "extra_charge"} <= cases
    assert {each["key"] for each in result["latency_breakdown"]["slowest"]} <= set(shop.bookings())
    assert list((shop.state / "system-logs").iterdir()) == []


@pytest.mark.parametrize(
    "option",
    [
        *(
            "--topology=renewed-3node",
            "--replay=a.csv",
            "--scenario=a.py",
            "--web",
        ),
        *("--no-hedge", "--max-declined-percent=1"),
    ],
)
def test_load_option_that_needs_a_cluster_is_refused_by_name(shop, option):
    result = CliRunner().invoke(load, ["--system", str(shop.path), option])
    assert result.exit_code == 2
    assert f"{option.partition('=')[0]} cannot be used with --system" in result.output


@pytest.mark.soak(ci=True)
def test_load_test_in_two_processes_finds_duplicates_and_seals_no_secret(shop):
    shop.shorten_quiet_period()
    shop.write(LEAKS)
    reports = shop.folder / "reports"
    outputs = [f"--{kind}={reports / kind}" for kind in ("junit", "html", "csv")]
    done, result = shop.load("--verify", "--processes", 2, *outputs, spawn=True, **WITH_TOKEN)
    assert done.returncode == 1, done.stderr
    assert affected(result)["extra_charge"] == count_duplicates(shop) > 0
    assert "sent again to test idempotency" in done.stderr
    assert shop.run("report", "latest", "--out", reports / "report.html").returncode == 0
    name = json.loads((Path(result["evidence"]) / "system.json").read_text())["name"]
    assert f"<code>{name}</code>" in (reports / "report.html").read_text()
    assert_no_secret(Path(result["evidence"]), reports)
    assert shop.run("verify", "latest").returncode == 0


@pytest.mark.soak
def test_old_system_is_a_baseline_and_an_unchecked_pass_says_so(shop):
    shop.shorten_quiet_period()
    done, result = shop.load("--duration", 5, "--no-verify")
    assert done.stderr.splitlines()[-1].endswith(
        "The charges were not checked (--no-verify was given)."
    )
    shop.write(
        "on_unknown = 'give up'\ndef pay(self, _): return time.sleep(0.5) or Outcome.APPROVED"
    )
    compared = "--baseline", result["evidence"], "--strict", "--no-verify"
    done, result = shop.load("--duration", 5, *compared)
    assert done.returncode == 1
    assert any(
        e["subject"] == "baseline" and e["status"] == "missed" for e in result["measured_checks"]
    )


@pytest.mark.soak
def test_ramp_finds_the_capacity_and_leaves_no_outcome_unknown(shop):
    shop.write(
        """
        import threading
        one_at_a_time = threading.Lock()
        timeout_s = 30
        def pay(self, payment):
            with self.one_at_a_time:
                time.sleep(0.05)
            return Outcome.APPROVED
        """
    )
    _, result = shop.load(
        "--profile=ramp", "--rate=5", "--peak=85", "--duration=15", "--terminals=40", "--no-verify"
    )
    assert not result["steps"][-1]["sustained"]
    assert result["sustained_rate"] <= 25
    assert result["figures"]["unknown_at_end"] == 0


@pytest.mark.soak
def test_declines_within_the_raised_limit_pass_a_load_test(shop):
    shop.write(
        """
        usual = pay
        def pay(self, payment):
            return Outcome.DECLINED if payment.terminal % 4 == 1 else self.usual(payment)
        """
    )
    _, result = shop.load("--max-refused-percent=50")
    assert [check["text"] for check in result["checks"] if check["ruling"] != "pass"] == []


@pytest.mark.soak
def test_default_terminals_suffice_for_a_system_that_replies_within_its_timeout(shop):
    shop.write("def pay(self, payment): return time.sleep(1.5) or Outcome.APPROVED")
    done = shop.run("load", "--system", shop.path, "--rate=100", "--duration=15", "--no-verify")
    assert done.returncode == 0, done.stdout


@pytest.mark.soak
def test_users_code_runs_in_the_load_as_in_the_trial_and_leaves_no_process(shop):
    """`ssh` reads standard input, and would take the generator's commands."""
    shop.write(
        """
        import asyncio
        token = asyncio.run(asyncio.sleep(0, "token"))
        def __init__(self):
            import subprocess
            book("opened", subprocess.Popen(["sleep", "600"]).pid)
        def pay(self, payment):
            book(os.readlink("/proc/self/fd/0"), payment.amount)
            return Outcome.APPROVED
        def close(self):
            book("closed", 0)
        """
    )
    done, _ = shop.load("--no-verify", spawn=True)
    assert done.returncode == 0, done.stderr
    counts = shop.bookings()
    assert set(counts) == {"opened", "closed", os.devnull}
    assert counts["opened"] == counts["closed"]
    lines = [line.split() for line in (shop.folder / "book").read_text().splitlines()]
    until(lambda: not any(is_alive(int(pid)) for event, pid in lines if event == "opened"))


@pytest.mark.soak
def test_load_test_fails_a_system_that_declines_a_known_id_and_obeys_its_connections(shop):
    shop.write(
        """
        def __init__(self):
            self.number = os.getpid(), id(self)
        def pay(self, payment):
            time.sleep(0.01)
            if payment.is_repeat:
                book("repeat", 0)
                return Outcome.DECLINED
            book(payment.id, payment.amount)
            book("line-%s-%s" % self.number, 0)
            return Outcome.APPROVED
        """
    )
    done, result = shop.load("--verify", "--connections=2", "--duration=4")
    assert done.returncode == 1, done.stderr
    failed = {e["checker"]: e["affected"] for e in result["findings"] if e["verdict"] == "fail"}
    counts = shop.bookings()
    assert failed.keys() == {"declined_repeat"}
    assert 0 < failed["declined_repeat"] <= counts["repeat"]  # a payment may be repeated twice
    assert counts["repeat"] == result["figures"]["repeats"] + result["impact"]["retried"] > 0
    assert sum(name.startswith("line-") for name in counts) == 2 + 1  # with the trial's
