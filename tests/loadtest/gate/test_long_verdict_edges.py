"""A load test whose load is over keeps its verdict, wherever its command is stopped."""

import errno
import json
import shutil
import signal

import pytest

from loadtest.drills.verdict import evaluation, measurement
from loadtest.gate import unfinished
from tests.loadtest.own_system.shop import Shop

pytestmark = pytest.mark.soak(ci=True)

_CHARGES_TWICE = """
def charges(self, prefix):
    rows = read_book()
    return rows + rows[10:11]
"""


def _terminate(*arguments):
    signal.raise_signal(signal.SIGTERM)


def _fill_disk(*arguments):
    raise OSError(errno.ENOSPC, "No space left on device")


def _load(shop, replaced, replacement=_terminate):
    """Run a load test with one function replaced, and return its process and its folder."""
    shop.shorten_quiet_period()
    options = "--rate=20", "--duration=1", "--pattern=constant", "--verify"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replaced, replacement)
        done = shop.run("load", "--system", shop.path, *options)
    (run,) = (shop.state / "load").iterdir()
    return done, run


@pytest.fixture(scope="module")
def stopped_run(tmp_path_factory):
    """A run with a duplicate charge, which was stopped during its verdict."""
    shop = Shop(tmp_path_factory.mktemp("stopped"))
    shop.write(_CHARGES_TWICE)
    _, run = _load(shop, "loadtest.drills.verdict.measurement.run_checkers")
    assert unfinished.lacks_only_verdict(run)
    return run


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


@pytest.fixture
def run(shop, stopped_run):
    return shutil.copytree(stopped_run, shop.state / "load" / stopped_run.name)


def test_a_signal_during_the_listing_keeps_the_checks_of_the_complete_load(shop):
    done, run = _load(shop, "loadtest.own_system.books.listing.ChargeReader.read_until_settled")
    assert (done.returncode, f"verify {run.name} --system" in done.stdout) == (130, True)
    verdict = json.loads((run / "verdict.json").read_bytes())
    assert verdict["ruling"] == "inconclusive"
    assert "pass" in {check["ruling"] for check in verdict["checks"]}
    assert shop.run("verify", run.name).returncode == 0
    assert shop.run("verify", run.name, "--system", shop.path).returncode == 0


def test_a_signal_while_the_files_are_hashed_says_how_to_finish(shop):
    done, run = _load(shop, "loadtest.evidence.bundle.digest")
    assert unfinished.lacks_only_verdict(run)
    assert f"verify {run.name}" in done.stdout + done.stderr


def test_a_disk_too_full_for_the_wrong_payments_still_gives_the_summary(shop):
    shop.write(_CHARGES_TWICE)
    done, _ = _load(shop, "loadtest.drills.verdict.evaluation.write_csv", _fill_disk)
    assert "p99" in done.stdout.partition("computing the verdict")[2], done.stderr


def test_finishing_a_failed_verdict_does_not_exit_with_success(shop, run):
    done = shop.run("verify", run.name)
    assert "FAIL" in done.stdout
    assert done.returncode == 1


def test_verify_latest_finishes_the_stopped_run_and_not_an_older_one(shop, run):
    shop.run("verify", shutil.copytree(run, run.with_name("20200101-000000-OLDER")))
    done = shop.run("verify", "latest")
    assert not unfinished.is_unsealed(run), done.stderr


def test_report_says_how_to_finish(shop, run):
    done = shop.run("report", run.name, "--json", "--out", shop.folder / "report.html")
    ruling = json.loads(done.stdout)["report"]["result"]["ruling"]
    assert (ruling, f"verify {run.name}" in done.stderr) == ("inconclusive", True)


def test_finishing_computes_the_verdict_once(shop, run, monkeypatch):
    check, calls = measurement.run_checkers, []
    monkeypatch.setattr(
        measurement, "run_checkers", lambda evidence: calls.append(1) or check(evidence)
    )
    shop.run("verify", run.name)
    assert len(calls) == 1


def test_verdict_can_be_finished_from_the_moment_at_which_it_is_announced(shop):
    def say(text):
        if text == "computing the verdict":
            _terminate()

    _, run = _load(shop, "loadtest.cli.load.load_printer", lambda as_json: say)
    assert unfinished.lacks_only_verdict(run)


def test_finishing_prints_the_same_json_as_any_verification(shop, run):
    first, second = (json.loads(shop.run("verify", run.name, "--json").stdout) for _ in range(2))
    assert (first, first["sealed"]) == (second, "fail")


def test_run_counts_as_running_while_it_is_being_finished(shop, run, monkeypatch):
    check, seen = measurement.run_checkers, []

    def look(evidence):
        seen.append(unfinished.lacks_only_verdict(run))
        return check(evidence)

    monkeypatch.setattr(measurement, "run_checkers", look)
    shop.run("verify", run.name)
    assert seen == [False]


def test_finishing_on_a_full_disk_names_the_disk_and_can_be_repeated(shop, run, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(evaluation, "write_csv", _fill_disk)
        done = shop.run("verify", run.name, "--json")
    assert (done.returncode, "No space left" in done.stderr.splitlines()[-1]) == (2, True)
    assert shop.run("verify", run.name).returncode == 1
