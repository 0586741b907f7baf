"""`kessai drill run --system` breaks only what was confirmed, and repairs it."""

import json
import os
import signal
import subprocess
from contextlib import suppress

import psutil
import pytest
from click.testing import CliRunner

from loadtest.cli.drill.commands import run
from tests.loadtest.own_system.shop import is_alive
from tests.waiting import until


@pytest.mark.parametrize(
    "option", ["--all", "--topology=renewed-3node", "--on=ssh", "--settled=1", "--watch"]
)
def test_drill_option_that_needs_a_cluster_is_refused_by_name(shop, option):
    result = CliRunner().invoke(run, [*map(str, shop.drill_arguments[2:]), option])
    assert result.exit_code == 3
    assert f"{option.partition('=')[0]} cannot be used with --system" in result.output


@pytest.mark.parametrize(
    ("options", "status"), [([], 3), (["--confirm=other"], 3), (["--dry-run"], 0)]
)
def test_no_command_runs_and_nothing_is_paid_without_confirmation(shop, options, status):
    shop.write('faults = {"down": Commands("touch down", "touch ran", "touch ran")}')
    result = CliRunner().invoke(run, [str(shop.drill), "--system", str(shop.path), *options])
    assert result.exit_code == status
    assert "touch down" in result.output
    assert {each.name for each in shop.folder.iterdir()} == {"shop.py", "down.toml"}


@pytest.mark.soak
@pytest.mark.parametrize(
    ("number", "is_batch"),
    [
        (signal.SIGINT, False),
        pytest.param(signal.SIGTERM, False, marks=pytest.mark.soak(ci=True)),
        (signal.SIGKILL, False),
        (signal.SIGKILL, True),
    ],
)
def test_no_fault_and_no_process_outlives_a_signal(shop, number, is_batch):
    shop.write_drill(hold_s=100)
    options = ["--junit", shop.folder / "drill.xml"] if is_batch else []
    command = shop.command(*shop.drill_arguments, "--abort-after=1000", *options)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as runner:
        try:
            until(lambda: shop.is_down)
            started = [each.pid for each in psutil.Process(runner.pid).children(recursive=True)]
        finally:
            os.killpg(runner.pid, number)
    if number != signal.SIGKILL:
        assert (runner.returncode, shop.is_down) == (130, False)
    until(lambda: not shop.is_down)
    until(lambda: not any(map(is_alive, started)))


@pytest.mark.soak
def test_repeated_ctrl_c_does_not_claim_a_repair_that_is_still_running(shop):
    repair = "touch repairing; until test -e go; do sleep 0.1; done; rm down"
    shop.write(f"faults = {{'down': Commands('touch down', {repair!r}, 'test ! -e down')}}")
    with subprocess.Popen(
        shop.command(*shop.drill_arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as runner:
        try:
            until((shop.folder / "repairing").exists)
            for _ in range(5):
                runner.send_signal(signal.SIGINT)
                with suppress(subprocess.TimeoutExpired):
                    runner.wait(1)
            has_left_early = runner.poll() is not None
        finally:
            (shop.folder / "go").touch()
        printed, _ = runner.communicate()
    until(lambda: not shop.is_down)
    assert not (has_left_early and "healed and stopped" in printed)


@pytest.mark.soak
@pytest.mark.parametrize("edited", ["system", "drill"])
def test_batch_runs_only_what_was_confirmed(shop, edited):
    shop.shorten_quiet_period()
    edit = {"system": "echo >>shop.py", "drill": "sed -i s/down/other/ second.toml"}[edited]
    other = 'Commands("touch unconfirmed", "true", "true")'
    down = f'Commands("touch down; {edit}", "rm down", "test ! -e down")'
    shop.write(f'faults = {{"down": {down}, "other": {other}}}')
    second = shop.folder / "second.toml"
    second.write_text(shop.drill.read_text())
    done = shop.run(*shop.drill_arguments, second, "--json")
    rulings = [each["ruling"] for each in json.loads(done.stdout)["drills"]]
    assert rulings == (["pass", "pass"] if edited == "drill" else ["inconclusive", "not-run"])
    assert ("has changed" in done.stderr) == (edited == "system")
    assert not (shop.folder / "unconfirmed").exists()


@pytest.mark.soak
@pytest.mark.parametrize(("repair", "runs"), [("rm down", 2), ("true", 1)])
def test_series_goes_on_after_a_failure_only_if_the_system_is_healthy_again(shop, repair, runs):
    shop.shorten_quiet_period()
    commands = f"Commands('touch down', {repair!r}, 'test ! -e down')"
    shop.write(f"recover_s = 5\nfaults = {{'down': {commands}}}\non_unknown = 'give up'")
    done = shop.run(*shop.drill_arguments, "--repeat=2", "--json")
    assert [run["ruling"] for run in json.loads(done.stdout)["runs"]] == ["fail"] * runs


def test_conflict_with_a_time_limit_is_refused_before_the_confirmation(shop):
    arguments = [str(shop.drill), "--system", str(shop.path), "--repair-after=1"]
    result = CliRunner().invoke(run, arguments)
    assert (result.exit_code, "--repair-after 1 would cut" in result.output) == (3, True)


@pytest.mark.parametrize(("seconds", "warns"), [(5, True), (1000, False)])
def test_abort_within_the_downtime_limit_only_warns(shop, seconds, warns):
    shop.write_drill(limit="max_downtime_ms = 30000")
    arguments = [str(shop.drill), "--system", str(shop.path), f"--abort-after={seconds}"]
    result = CliRunner().invoke(run, [*arguments, "--dry-run"])
    assert (result.exit_code, "INCONCLUSIVE" in result.output) == (0, warns)


@pytest.mark.soak
def test_drill_that_is_cut_short_within_its_downtime_limit_is_inconclusive(shop):
    shop.shorten_quiet_period()
    shop.write_drill(limit="max_downtime_ms = 30000")
    done = shop.run(*shop.drill_arguments, "--abort-after=2")
    assert done.returncode == 2, done.stdout
    assert "(--abort-after), which ended the drill" in " ".join(done.stdout.split())
    assert not (shop.folder / "down").exists()
