"""Balances and totals are judged in every kind of run."""

import json

import pytest

from tests.loadtest.own_system.wallet import FOLLOW_UPS, Wallet, count_wrong, list_claims

pytestmark = pytest.mark.soak

ASYNCHRONOUS = """
    async def pay(self, payment):
        return self.book(payment, payment.amount)
    for name in ("open_account", "balance", "totals", "prepare"):
        async def method(self, *arguments, name=name):
            return getattr(Blocking, name)(self, *arguments)
        locals()[name] = method
"""


@pytest.fixture
def wallet(shop):
    return Wallet(shop)


def test_sound_wallet_with_holds_passes_and_prepares_each_payment_once(wallet):
    wallet.write(FOLLOW_UPS)
    done, verdict = wallet.provoke(hold_s=6)
    assert done.returncode == 0, done.stderr
    checked = " ".join(list_claims(verdict, checked=True))
    assert all(each in checked for each in ("balances of", "overspending on", "1 total"))
    assert wallet.query("SELECT count(*) > 0 FROM holds") == [(1,)]
    assert wallet.query("SELECT id FROM baskets GROUP BY id HAVING count(*) > 1") == []
    assert wallet.run("verify", "latest").returncode == 0


def test_overspent_accounts_are_those_of_the_store(wallet):
    wallet.write(bug="overspends")
    done, verdict = wallet.provoke()
    ((overdrawn,),) = wallet.query("SELECT count(*) FROM accounts WHERE balance < 0")
    assert (done.returncode, count_wrong(verdict)) == (1, {"overdraft": overdrawn})
    wrong = [each["situation"] for each in verdict["situations"] if each["wrong"]]
    assert wrong == ["sales-at-once"]
    done, verdict = wallet.provoke("--skip", "sales-at-once")
    assert done.returncode == 0, done.stderr
    assert any("sales-at-once" in each for each in list_claims(verdict, checked=False))


@pytest.mark.parametrize(
    ("bug", "checker"), [("lost update", "wrong_balance"), ("double credit", "wrong_total")]
)
def test_wrong_money_fails_although_every_charge_is_right(wallet, bug, checker):
    wallet.write(bug=bug)
    done, verdict = wallet.provoke(rate=100)
    assert (done.returncode, list(count_wrong(verdict))) == (1, [checker]), done.stderr


@pytest.mark.parametrize("options", [(), ("--processes", 2)])
def test_load_test_and_later_listing_check_the_balances(wallet, options):
    done, result = wallet.shop.load("--verify", "--rate", 50, "--terminals", 40, *options)
    assert done.returncode == 0, done.stderr
    assert "the movement of 1 total" in list_claims(result, checked=True)
    again = "verify", result["evidence"], "--system", wallet.path, "--json"
    assert wallet.run(*again).returncode == 0
    wallet.query("UPDATE accounts SET balance = balance + 1")
    later = wallet.run(*again)
    assert count_wrong(json.loads(later.stdout)) == {"wrong_balance": 2}
    assert "2 balances" in later.stderr
    assert wallet.run("verify", json.loads(later.stdout)["evidence"]).returncode == 0


def test_asynchronous_methods_work(wallet):
    source = wallet.path.read_text().replace("class Wallet(System, ", "class Blocking(System, ")
    source = source.replace("Wallet.balance", "Blocking.balance").replace("time.sleep(0.005)", "")
    wallet.path.write_text(f"{source}\nclass Wallet(Blocking):{ASYNCHRONOUS}")
    done, result = wallet.shop.load("--verify", "--rate", 50, "--terminals", 40)
    assert done.returncode == 0, done.stderr
    assert "the balances of 2 accounts" in list_claims(result, checked=True)


@pytest.mark.parametrize(
    ("body", "reason"),
    [("raise KeyError", "balance raised KeyError"), ("return time.time_ns()", "still changing")],
)
def test_balance_that_cannot_be_read_after_the_load_gives_no_pass(wallet, body, reason):
    wallet.write(f"""
        recover_s = 0.1
        sound = balance
        def balance(self, account):
            if self.one("SELECT count(*) FROM charges") > 20:
                {body}
            return self.sound(account)
    """)
    wallet.path.write_text(wallet.path.read_text().replace("Wallet.balance", "Wallet.sound"))
    done, result = wallet.shop.load("--verify", "--rate", 50, "--terminals", 40)
    assert (done.returncode, reason in result["reason"]) == (2, True), done.stderr


def test_rollback_does_not_hide_the_balances_that_its_cutover_got_wrong(wallet, monkeypatch):
    monkeypatch.setattr("loadtest.own_system.drill.runner._OBSERVED_S", 0.5)
    wallet.write("""
        faults = {
            "cutover": Commands(inject="touch new", healthy="true", active="test -e new"),
            "rollback": Commands(inject="rm new", healthy="true", active="test ! -e new"),
        }
        sound = balance
        def balance(self, account):
            return self.sound(account) - os.path.exists("new")
    """)
    wallet.shop.drill.write_text("""
        title = "Cutover"
        steps = [
            { do = "steady", for_s = 0 },
            { do = "command", target = "cutover" },
            { do = "command", target = "rollback" },
            { do = "steady", for_s = 1 },
        ]
        load = { rate = 20, terminals = 20, constant = true }
    """)
    done = wallet.run(*wallet.shop.drill_arguments, "--json")
    assert count_wrong(json.loads(done.stdout)["runs"][0]) == {"wrong_balance": 2}, done.stderr
    assert "After command 1, it opened with" in done.stderr


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ("balance = None", "WithAccounts needs a method balance(self, account)"),
        ("totals = None", "WithTotals needs a method totals(self)"),
        ("prepare = None", "WithPreparation needs a method prepare(self, payment)"),
        ("async def prepare(self, payment): pass", "prepare is asynchronous in a blocking class"),
        ("def prepare(self, payment): return self.db", "Connection that cannot be pickled"),
        ("def prepare(self, payment): 1 / 0", "the trial of prepare raised ZeroDivisionError"),
        ("def open_account(self, account): pass", "with a balance of 1,000,000, raised TypeError"),
        ("def open_account(self, *_): return Outcome.DECLINED", "open_account returned Outcome"),
        ("def balance(self, account): return 1e4", "returns 10,000. Correct its unit"),
        ("def balance(self, account): return 1e6", "returns 1,000,000, but should return 998,766"),
        ("def balance(self, account): return (1,)", "returned a value of type tuple"),
        ("def totals(self): return 5", "expected a dict"),
        ("def totals(self): return {}", "totals returns no sum"),
        ("def totals(self): return {'a': None}", "the total 'a' is None"),
        ("def totals(self): return {'a': 5}", "the total 'a' has moved by 0"),
        ("def totals(self): return {'a': time.time_ns()}", "an account that nobody else uses"),
    ],
)
def test_faulty_method_stops_the_run_before_its_load(wallet, members, message):
    wallet.write(members)
    done = wallet.run("load", "--system", wallet.path, "--verify")
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr
    assert len(wallet.query("SELECT id FROM charges")) <= 1


def test_methods_without_their_base_classes_are_the_files_own(wallet):
    own = "def prepare(self): 1 / 0\ndef totals(self): 1 / 0\ndef open_account(self): 1 / 0"
    wallet.write(own, bases="")
    done, result = wallet.shop.load("--verify", "--rate", 50, "--terminals", 40)
    assert done.returncode == 0, done.stderr
    assert any("did not read" in each for each in list_claims(result, checked=False))
