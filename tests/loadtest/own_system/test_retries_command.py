"""`kessai drill run retries --system FILE`, and refunds in load tests and drills, end to end."""

import html
import json
import re
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from loadtest.cli.drill.commands import run
from loadtest.verdicts.situation_text import LESSONS
from tests.loadtest.own_system.bank import BUGS, TWINS, UNKNOWN, Bank, serving
from tests.loadtest.own_system.results import affected

IN_CI = ("lists one row for each id", "lists its own ids and reverses")
REFUNDS = '{ service = "credit", weight = 3 }, { service = "credit", type = "refund", weight = 1 }'


def cases(names):
    return [pytest.param(name, marks=pytest.mark.soak(ci=name in IN_CI)) for name in names]


def retries(shop, *options):
    return shop.run("drill", "run", "retries", "--system", shop.path, *options)


@pytest.mark.parametrize("bug", cases(BUGS))
def test_bug_fails_in_its_own_row_in_the_terminal_junit_and_report(shop, bug):
    policy, situation = BUGS[bug]
    with serving(Bank(bug), shop.path, policy, reply_s=0.02):
        done = retries(shop, "--junit", shop.folder / "junit.xml")
    lesson = LESSONS[situation]
    assert (done.returncode, lesson.title.en in done.stderr) == (1, True), done.stderr
    junit = ElementTree.parse(shop.folder / "junit.xml")
    failure = junit.find(f'.//testcase[@name="{lesson.title.en}"]/failure')
    remedy = failure.text.splitlines()[-1]
    assert remedy in done.stderr
    assert shop.run("verify", "latest").returncode == 0
    assert shop.run("report", "latest", "--out", shop.folder / "page.html").returncode == 0
    assert remedy in html.unescape((shop.folder / "page.html").read_text())


@pytest.mark.parametrize("twin", cases(TWINS))
def test_sound_system_passes_without_a_confirmation(shop, twin):
    with serving(Bank(twin), shop.path, TWINS[twin], reply_s=0.02):
        done = retries(shop)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(("column", "status"), [("id", 1), ("id UNIQUE", 0)])
def test_system_in_the_readme_charges_twice_unless_its_ids_are_unique(shop, column, status):
    (source,) = re.findall(r"(?s)```python\n(.*?)```", (PROJECT / "README.md").read_text())
    shop.path.write_text(source.replace("(id, amount)", f"({column}, amount)"))
    done = retries(shop)
    assert done.returncode == status, done.stdout + done.stderr
    assert ("wrong overlapping-retry" in done.stdout) == bool(status)


@pytest.mark.soak
def test_sound_system_with_own_ids_that_answers_409_in_flight_passes(shop):
    class Service(Bank):
        def handle(self, server, method, payment):
            if self._locks[payment["id"]].locked():
                return UNKNOWN, ""
            return super().handle(server, method, payment)

    with serving(Service("lists its own ids"), shop.path, reply_s=0.02):
        done = retries(shop)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(("trait", "status"), [("retries", 0), ("lets keys expire", 1)])
def test_slow_sandbox_gets_a_verdict_at_two_payments_a_second(shop, trait, status):
    with serving(Bank(trait), shop.path, reply_s=1.2):
        done = retries(shop, "--rate=2", "--confirm=shop")
    assert done.returncode == status, done.stdout + done.stderr


@pytest.mark.soak
def test_own_drill_provokes_situations_across_its_fault_and_names_lost_refunds(shop):
    bank = Bank("retries")
    shop.drill.write_text(
        shop.write_drill(hold_s=20)
        .read_text()
        .replace("constant = true", f"provoke_percent = 50, mix.payment = [{REFUNDS}]")
        .replace("rate = 20", "rate = 40")
    )
    with serving(bank, shop.path):
        shop.path.write_text(
            shop.path.read_text()
            + "\n    faults = {'down': Commands('touch down', 'rm down', 'test ! -e down')}"
        )
        listed = bank.charges  # only the trial, which comes first, keeps its refunds
        bank.charges = lambda prefix: [
            row for row in listed(prefix) if row[1] > 0 or bank.rows[0][0].startswith(prefix)
        ]
        done = shop.run(*shop.drill_arguments, "--json")
    (result,) = json.loads(done.stdout)["runs"]
    counts = affected(result)
    assert counts.pop("missing_refund") > 0
    assert set(counts.values()) == {0}
    assert all(each["ran"] and not each["wrong"] for each in result["situations"]), done.stderr
    assert "refunds were lost" in done.stderr.splitlines()[-1]


@pytest.mark.soak
def test_load_test_sends_the_refunds_of_its_mix(shop):
    bank = Bank("lists its own ids")
    (shop.folder / "mix.toml").write_text(f"payment = [{REFUNDS}]")
    with serving(bank, shop.path):
        done, result = shop.load("--verify", "--mix", shop.folder / "mix.toml")
    assert done.returncode == 0, done.stderr
    (refunds,) = (each for each in result["findings"] if each["checker"] == "missing_refund")
    assert refunds["looked_at"] == sum(amount < 0 for _, amount, _ in bank.rows) - 1 > 0


@pytest.mark.parametrize(
    ("members", "options", "words"),
    [
        ("def capture(self, payment): pass", [], "needs a method authorise(self, payment)"),
        ("def authorise(self, payment): pass", [], "needs a method capture(self, payment)"),
        ("", ["--confirm=other"], "--confirm shop"),
        ("", ["--mix={mix}"], "the mix needs a method refund(self, payment)"),
    ],
)
def test_missing_method_is_refused_before_anything_is_sent(shop, members, options, words):
    (shop.folder / "mix.toml").write_text(f"payment = [{REFUNDS}]")
    options = [option.format(mix=shop.folder / "mix.toml") for option in options]
    result = CliRunner().invoke(run, ["retries", "--system", str(shop.write(members)), *options])
    assert (result.exit_code, words in result.output) == (3, True), result.output
    assert not (shop.folder / "book").exists()


def test_retries_without_a_system_says_what_it_needs():
    result = CliRunner().invoke(run, ["retries"])
    assert (result.exit_code, "--system FILE" in result.output) == (3, True)
