"""`kessai load --system` and `kessai drill run --system`, end to end."""

import json
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree

import psutil
import pytest
from click.testing import CliRunner

from loadtest.cli.drill import run
from loadtest.cli.load import load
from tests.loadtest.own_system.shop import is_alive
from tests.waiting import until

SECRET = "hunter2"
LEAKS = """
    password = "hunter2"
    print(password)
    faults = {"down": Commands("echo hunter2 >down", "echo $TOKEN; rm down", "test ! -e down")}
    def pay(self, payment):
        print(os.environ["TOKEN"], self.password)
        book(payment.id, payment.amount)
        if os.path.exists("down") and not payment.is_repeat:
            raise ConnectionError(os.environ["TOKEN"])
        return Outcome.APPROVED
"""
WITH_TOKEN = {"env": os.environ | {"TOKEN": f"env-{SECRET}"}}


def affected(result):
    return {each["checker"]: each["affected"] for each in result["findings"]}


def count_duplicates(shop):
    return sum(count > 1 for count in shop.bookings().values())


def assert_no_secret(*paths):
    files = [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]
    assert len(files) > len(paths)
    assert [file for file in files if SECRET.encode() in file.read_bytes()] == []


@pytest.mark.soak(ci=True)
def test_drill_counts_duplicates_as_the_system_does_and_seals_no_secret(shop):
    shop.write(LEAKS)
    done = shop.run(*shop.drill_arguments, "--json", **WITH_TOKEN)
    (result,) = json.loads(done.stdout)["runs"]
    assert done.returncode == 1, done.stderr
    assert affected(result) == {"extra_charge": count_duplicates(shop), "missing_charge": 0}
    assert count_duplicates(shop) > 0
    assert "s after the repair" in done.stderr.splitlines()[-1]
    assert not shop.is_down

    assert shop.run("verify", "latest").returncode == 0
    assert shop.run("report", "latest", "--out", shop.folder / "page/report.html").returncode == 0
    assert_no_secret(Path(result["evidence"]), shop.folder / "page")
    assert SECRET not in done.stdout
    (log,) = (shop.state / "system-logs").iterdir()
    assert f"ConnectionError: env-{SECRET}" in log.read_text()
    assert log.stat().st_mode & 0o077 == 0


@pytest.mark.soak(ci=True)
def test_load_test_of_a_correct_system_passes_and_says_when_it_was_listed(shop):
    junit = shop.folder / "load.xml"
    done, result = shop.load("--verify", "--junit", junit)
    assert done.returncode == 0, done.stderr
    assert result["figures"]["repeats"] > 0
    assert result["listing"]["bookings"] == result["figures"]["payments_approved"]
    assert done.stderr.splitlines()[-1].startswith(
        "PASS: 0 lost payments and 0 duplicate charges, as listed"
    )
    cases = {each.get("name") for each in ElementTree.parse(junit).iter("testcase")}
    assert {"missing_charge", "extra_charge"} <= cases
    assert {each["key"] for each in result["latency_breakdown"]["slowest"]} <= set(shop.bookings())
    assert list((shop.state / "system-logs").iterdir()) == []


@pytest.mark.parametrize(
    "option",
    [
        *(
            "--topology=renewed-3node",
            "--mix=mix.toml",
            "--replay=a.csv",
            "--scenario=a.py",
            "--web",
        ),
        *("--connections=2", "--no-hedge", "--remote-workers=1", "--max-declined-percent=1"),
    ],
)
def test_load_option_that_needs_a_cluster_is_refused_by_name(shop, option):
    result = CliRunner().invoke(load, ["--system", str(shop.path), option])
    assert result.exit_code == 2
    assert f"{option.partition('=')[0]} cannot be used with --system" in result.output


@pytest.mark.parametrize(
    "option", ["--all", "--topology=renewed-3node", "--on=ssh", "--settled=1", "--watch", "--mix=m"]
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


@pytest.mark.soak(ci=True)
def test_load_test_in_two_processes_finds_duplicates_and_seals_no_secret(shop):
    shop.write(LEAKS)
    reports = shop.folder / "reports"
    outputs = [f"--{kind}={reports / kind}" for kind in ("junit", "html", "csv")]
    done, result = shop.load("--verify", "--processes", 2, *outputs, **WITH_TOKEN)
    assert done.returncode == 1, done.stderr
    assert affected(result)["extra_charge"] == count_duplicates(shop) > 0
    assert "had been sent again" in done.stderr.splitlines()[-1]
    assert shop.run("report", "latest", "--out", reports / "report.html").returncode == 0
    assert_no_secret(Path(result["evidence"]), reports)
    assert shop.run("verify", "latest").returncode == 0


@pytest.mark.soak(ci=True)
def test_old_system_is_a_baseline_and_an_unchecked_pass_says_so(shop):
    done, result = shop.load("--duration", 5)
    assert done.stderr.splitlines()[-1] == "PASS: charges are not checked: add --verify"
    shop.write(
        "on_unknown = 'give up'\ndef pay(self, _): return time.sleep(0.5) or Outcome.APPROVED"
    )
    done, result = shop.load("--duration", 5, "--baseline", result["evidence"], "--strict")
    assert done.returncode == 1
    assert any(
        e["subject"] == "baseline" and e["status"] == "missed" for e in result["measured_checks"]
    )


@pytest.mark.soak(ci=True)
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
        "--profile=ramp", "--rate=5", "--peak=85", "--duration=15", "--terminals=40"
    )
    assert not result["steps"][-1]["sustained"]
    assert result["sustained_rate"] <= 25
    assert result["figures"]["unknown_at_end"] == 0


def answer_if(condition, reply):
    """Return a `pay` that books nothing while the condition holds."""
    return f"usual = pay\ndef pay(s, payment): return {reply} if {condition} else s.usual(payment)"


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("members", "status", "words"),
    [
        ("", 0, "as listed"),
        ("del charges", 2, "no method charges"),
        ("def charges(self, p): return []", 3, "lists nothing"),
        (
            "def charges(self, p): return [e for e in read_book() if e[0].startswith(p)][:20]",
            2,
            "one page",
        ),
        (
            "def charges(self, p): return read_book() if len(read_book()) < 9 else 1 / 0",
            2,
            "ZeroDivisionError",
        ),
        (answer_if("payment.terminal == 7", "None"), 3, "pay returned None"),
        (
            answer_if("os.path.exists('down')", "Outcome.APPROVED"),
            1,
            "lost payments",
        ),
        (
            answer_if("os.path.exists('down')", "Outcome.DECLINED"),
            1,
            "refused",
        ),
        ("faults = {'down': Commands('true', 'true', 'true')}", 2, "no effect observed"),
        (
            "faults = {'down': Commands('touch down', 'rm down; false', 'test ! -e down')}",
            2,
            "STILL BE ACTIVE",
        ),
    ],
    ids=[
        *("correct", "no list", "empty list", "one page", "list breaks", "returns None later"),
        *("loses payments", "outage as declines", "fault does nothing", "repair fails"),
    ],
)
def test_only_a_correct_system_and_file_pass_a_drill(shop, members, status, words):
    shop.write(members)
    done = shop.run(*shop.drill_arguments)
    assert (done.returncode, shop.is_down) == (status, False), done.stdout + done.stderr
    assert words in (done.stderr if status == 3 else done.stdout).splitlines()[-1]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("number", "is_batch"),
    [
        (signal.SIGINT, False),
        (signal.SIGTERM, False),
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


@pytest.mark.soak(ci=True)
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


@pytest.mark.soak(ci=True)
def test_drill_of_the_guide_has_a_verdict_for_a_system_that_takes_250_ms(shop):
    shop.write(
        "usual = pay\ndef pay(self, payment): return time.sleep(0.25) or self.usual(payment)"
    )
    shop.drill.write_text(
        'title = "The server is down"\nmethod = [{ do = "command", target = "down" }]\nhold_s = 1\n'
        "load = { rate = 50 }\nthresholds = { max_downtime_ms = 15000 }\n"
    )
    done = shop.run(*shop.drill_arguments)
    assert done.returncode == 0, done.stdout.splitlines()[-1]


@pytest.mark.soak(ci=True)
def test_default_terminals_suffice_for_a_system_that_replies_within_its_timeout(shop):
    shop.write("def pay(self, payment): return time.sleep(1.5) or Outcome.APPROVED")
    done = shop.run("load", "--system", shop.path, "--rate=100", "--duration=15")
    assert done.returncode == 0, done.stdout


@pytest.mark.soak(ci=True)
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


@pytest.mark.soak(ci=True)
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
    done, _ = shop.load()
    assert done.returncode == 0, done.stderr
    counts = shop.bookings()
    assert set(counts) == {"opened", "closed", os.devnull}
    assert counts["opened"] == counts["closed"]
    lines = [line.split() for line in (shop.folder / "book").read_text().splitlines()]
    until(lambda: not any(is_alive(int(pid)) for event, pid in lines if event == "opened"))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("edited", ["system", "drill"])
def test_batch_runs_only_what_was_confirmed(shop, edited):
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
