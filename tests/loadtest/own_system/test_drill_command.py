"""The verdicts of `kessai drill run --system`, end to end."""

import json
from pathlib import Path

import pytest

from tests.loadtest.own_system.results import (
    LEAKS,
    SECRET,
    WITH_TOKEN,
    affected,
    assert_no_secret,
    count_duplicates,
)


@pytest.mark.soak(ci=True)
def test_drill_counts_duplicates_as_the_system_does_and_seals_no_secret(shop):
    shop.shorten_quiet_period()
    shop.write(LEAKS)
    done = shop.spawn(*shop.drill_arguments, "--json", **WITH_TOKEN)
    (result,) = json.loads(done.stdout)["runs"]
    assert done.returncode == 1, done.stderr
    assert affected(result) == {"extra_charge": count_duplicates(shop), "missing_charge": 0}
    assert count_duplicates(shop) > 0
    assert "s after the repair" in done.stderr
    assert not shop.is_down

    assert shop.run("verify", "latest").returncode == 0
    assert shop.run("report", "latest", "--out", shop.folder / "page/report.html").returncode == 0
    assert_no_secret(Path(result["evidence"]), shop.folder / "page")
    assert SECRET not in done.stdout
    (log,) = (shop.state / "system-logs").iterdir()
    assert f"ConnectionError: env-{SECRET}" in log.read_text()
    assert log.stat().st_mode & 0o077 == 0


@pytest.mark.soak
def test_drill_of_the_guide_has_a_verdict_for_a_system_that_takes_250_ms(shop):
    shop.shorten_quiet_period()
    shop.write(
        "usual = pay\ndef pay(self, payment): return time.sleep(0.25) or self.usual(payment)\n"
        "faults = {'down': Commands('touch down off; sleep 1; rm down', 'rm off', 'test ! -e off')}"
    )
    shop.drill.write_text(
        'title = "The server is down"\nmethod = [{ do = "command", target = "down" }]\nhold_s = 1\n'
        "load = { rate = 50 }\nthresholds = { max_downtime_ms = 15000 }\n"
    )
    done = shop.run(*shop.drill_arguments)
    assert done.returncode == 0, done.stdout.splitlines()[-1]


@pytest.mark.soak
def test_repeats_after_a_fault_hide_no_loss(shop):
    shop.shorten_quiet_period()
    shop.write("faults = {'down': Commands('touch down; rm book', 'rm down', 'test ! -e down')}")
    done = shop.run(*shop.drill_arguments, "--json")
    (result,) = json.loads(done.stdout)["runs"]
    prefix = json.loads(Path(result["evidence"], "load-plan.json").read_text())["tag"][:5]
    lost = result["figures"]["approved"] - sum(id_[:5] == prefix for id_ in shop.bookings())
    assert affected(result)["missing_charge"] == lost > 20


@pytest.mark.soak
def test_dead_shard_fails_a_drill_and_the_report_counts_its_customers(shop):
    shop.shorten_quiet_period()
    dead = "os.path.exists('down') and payment.terminal % 4 == 1"
    shop.write(
        "on_unknown = 'reverse'\n"
        "def reverse(self, payment):\n"
        "    return book(payment.id, -dict(read_book()).get(payment.id, 0)) or Outcome.APPROVED\n"
        "def pay(self, payment):\n"
        f"    if {dead}:\n"
        "        return book('ZZZZZ' + payment.id, 0) or Outcome.UNKNOWN\n"
        "    book(payment.id, payment.amount)\n"
        "    return Outcome.APPROVED"
    )
    shop.write_drill(limit="max_downtime_ms = 3000")
    done = shop.run(*shop.drill_arguments, "--json", "--strict")
    (result,) = json.loads(done.stdout)["runs"]
    turned_away = sum(id_.startswith("ZZZZZ") for id_ in shop.bookings())
    assert (done.returncode, result["impact"]["turned_away"]) == (1, turned_away)
    assert "customers could not pay" in done.stderr.splitlines()[-1]
    assert shop.run("verify", "latest").returncode == 0
    report = shop.run("report", "latest", "--json", "--out", shop.folder / "report.html")
    (line,) = json.loads(report.stdout)["comparison"]["lines"]
    assert line["cells"][0]["affected"] == result["impact"]["affected"]
