"""`prepare` runs before a payment's time, and `verify --resend` tests keys after any delay."""

import json

import pytest

from tests.loadtest.own_system.wallet import Wallet, count_wrong, list_claims

pytestmark = pytest.mark.soak


@pytest.fixture
def wallet(shop):
    return Wallet(shop)


def prepare_after(statement):
    return f"""
        timeout_s = 1
        quick = prepare
        def prepare(self, payment):
            {statement}
            return self.quick(payment)
    """


def test_time_to_prepare_is_no_latency_and_no_timeout(wallet):
    wallet.write(prepare_after("time.sleep(1.5)"), bases="WithPreparation")
    options = "--rate", 10, "--terminals", 20, "--duration", 3, "--pattern", "poisson"
    done, result = wallet.shop.load("--verify", "--max-p99-ms", 1000, *options)
    assert (result["ruling"], result["impact"]["affected"]) == ("pass", 0), done.stderr


def test_system_that_hangs_in_prepare_is_down(wallet):
    hang = "time.sleep(max(0, self.until(time.time())))"
    until = """
        def until(self, now, times=[]):
            times.append(now)
            return times[20] + 3 - now if len(times) > 20 else 0
    """
    wallet.write(prepare_after(hang) + until, bases="WithPreparation")
    options = "--rate", 20, "--terminals", 100, "--duration", 5, "--max-downtime-ms", 1000
    _, result = wallet.shop.load(*options)
    assert result["ruling"] != "pass"
    assert (result["figures"]["longest_gap_ms"] > 2500, result["impact"]["affected"] > 0) == (1, 1)


def test_prepare_is_called_again_after_it_has_failed(wallet):
    fail = "assert self.one('SELECT count(*) FROM baskets') < 5 or self.is_second(payment.id)"
    second = """
        def is_second(self, id_, seen=set()):
            return id_ in seen or int(id_[-5], 36) % 4 or seen.add(id_)
    """
    wallet.write(prepare_after(fail) + second, bases="WithPreparation")
    done, result = wallet.shop.load("--verify", "--rate", 20, "--terminals", 20)
    assert (result["ruling"], result["figures"]["refused"]) == ("pass", 0), done.stderr


@pytest.mark.soak(ci=True)
def test_resend_finds_keys_that_have_expired_since_the_run(shop):
    shop.shorten_quiet_period()
    _, result = shop.load("--verify")
    resend = "verify", result["evidence"], "--system", shop.path, "--json", "--resend"
    later = json.loads(shop.run(*resend).stdout)
    assert later["ruling"] == "pass"
    assert any("idempotency keys of" in each for each in list_claims(later, checked=True))
    shop.write("""
        def pay(self, payment):
            book(payment.id, payment.amount)
            return Outcome.APPROVED
    """)
    unsent = json.loads(shop.run(*resend[:-1]).stdout)
    assert "the idempotency keys (add --resend)" in list_claims(unsent, checked=False)
    done = shop.run(*resend)
    twice = sum(count == 2 for count in shop.bookings().values())
    assert (done.returncode, count_wrong(json.loads(done.stdout))) == (1, {"extra_charge": twice})


def test_resend_that_gets_no_answer_does_not_pass(shop):
    shop.shorten_quiet_period()
    _, result = shop.load("--verify", "--rate", 20)
    (shop.folder / "down").touch()
    done = shop.run("verify", result["evidence"], "--system", shop.path, "--resend")
    assert (done.returncode, "no answer" in done.stdout) == (2, True), done.stdout


def test_resend_uses_what_prepare_returned_in_the_run(wallet):
    _, result = wallet.shop.load("--verify", "--rate", 50, "--terminals", 40)
    baskets = wallet.query("SELECT id FROM baskets")
    resend = "verify", result["evidence"], "--system", wallet.path, "--resend"
    assert wallet.run(*resend).returncode == 0
    assert wallet.query("SELECT id FROM baskets") == baskets
    (kept,) = wallet.shop.state.glob("system-logs/*.prepared-*")
    assert kept.stat().st_mode & 0o077 == 0
    kept.unlink()
    done = wallet.run(*resend)
    assert (done.returncode, "cannot be sent again from here" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--only", "lost-replies"), "did you mean"),
        (("--skip", "x"), "the situations are same-amount, "),
        (("--only", "refunds-at-once"), "cannot cause refunds-at-once, but only same-amount"),
        (("--only", "lost-reply", "--skip", "lost-reply"), "would test nothing"),
    ],
)
def test_choice_of_situations_is_checked_before_any_payment(shop, options, message):
    done = shop.run("drill", "run", "retries", "--system", shop.path, *options)
    assert (done.returncode, message in done.stderr) == (3, True), done.stderr
    assert not (shop.folder / "book").exists()


def test_only_provokes_nothing_else(wallet):
    done, verdict = wallet.provoke("--only", "lost-reply,same-amount")
    assert [each["situation"] for each in verdict["situations"]] == ["same-amount", "lost-reply"]
    assert verdict["ordinary"]["ran"] > 0
    assert done.returncode == 0, done.stderr
    assert "overspending" in list_claims(verdict, checked=False)
