"""Wrong money gets no PASS at the edges: lagging books, closed holds and later listings."""

import pytest

from tests.loadtest.own_system.wallet import FOLLOW_UPS, Wallet, count_wrong

pytestmark = pytest.mark.soak


@pytest.fixture
def wallet(shop):
    return Wallet(shop)


def restore_quiet_period(wallet):
    wallet.shop.has_short_waits = False


def load(wallet):
    return wallet.shop.load("--verify", "--rate", 20, "--terminals", 40)


def resend_after_sound_run(wallet):
    """Pass a load test, create the file `expired`, and send the run's payments again."""
    done, result = load(wallet)
    assert done.returncode == 0, done.stderr
    (wallet.shop.folder / "expired").touch()
    return wallet.run("verify", result["evidence"], "--system", wallet.path, "--resend", "--json")


def test_total_that_first_appears_during_the_load_is_judged(wallet):
    wallet.write("""
        def totals(self):
            sums = {"merchant": self.one("SELECT total FROM merchant")}
            if self.one("SELECT count(*) FROM charges") > 10:
                sums["fallback processor"] = 777  # a GROUP BY has no row before its first charge
            return sums
    """)
    done, _ = load(wallet)
    assert done.returncode != 0, done.stderr


def test_resend_waits_for_a_list_that_the_run_has_seen_lagging(wallet):
    wallet.query("CREATE TABLE queue (id TEXT, amount INT, visible_at REAL)")
    members = """
        settle_s = 1

        def pay(self, payment):
            is_known = self.one("SELECT 1 FROM queue WHERE id = ?", payment.id)
            if os.path.exists("expired") or not is_known:
                row = payment.id, payment.amount, time.time() + 6
                self.one("INSERT INTO queue VALUES (?, ?, ?)", *row)
            return Outcome.APPROVED

        def charges(self, prefix):
            query = "SELECT id, amount FROM queue WHERE id LIKE ? AND visible_at < ?"
            return self.db.execute(query, [prefix + "%", time.time()])
    """
    wallet.write(members, bases="")
    restore_quiet_period(wallet)
    later = resend_after_sound_run(wallet)
    assert wallet.query("SELECT id FROM queue GROUP BY id HAVING count(*) > 1")
    assert later.returncode == 1, later.stderr


def test_resend_waits_for_balances_that_the_run_has_seen_lagging(wallet):
    wallet.query("CREATE TABLE debits (account TEXT, amount INT, visible_at REAL)")
    members = """
        settle_s = 1

        def pay(self, payment):
            row = payment.id, payment.amount
            self.one("INSERT OR IGNORE INTO charges VALUES (?, ?, '', '')", *row)
            if self.one("SELECT changes()") or os.path.exists("expired"):
                row = payment.account, payment.amount, time.time() + 6
                self.one("INSERT INTO debits VALUES (?, ?, ?)", *row)
            return Outcome.APPROVED

        def balance(self, account):
            query = "SELECT total(amount) FROM debits WHERE account = ? AND visible_at < ?"
            opening = self.one("SELECT balance FROM accounts WHERE name = ?", account)
            return opening - self.one(query, account, time.time())
    """
    wallet.write(members, bases="WithAccounts")
    restore_quiet_period(wallet)
    later = resend_after_sound_run(wallet)
    assert len(wallet.query("SELECT 1 FROM debits")) > len(wallet.query("SELECT 1 FROM charges"))
    assert later.returncode == 1, later.stderr


def test_resend_that_credits_every_payment_again_does_not_pass(wallet):
    wallet.write("""
        def pay(self, payment):
            if os.path.exists("expired"):
                self.one("UPDATE merchant SET total = total + ?", payment.amount)
            return self.book(payment, payment.amount)
    """)
    later = resend_after_sound_run(wallet)
    ((credited,),) = wallet.query("SELECT total - 500 FROM merchant")
    ((charged,),) = wallet.query("SELECT sum(amount) FROM charges")
    assert credited > charged
    assert later.returncode != 0, later.stderr


def test_declined_authorisation_that_takes_the_money_is_a_wrong_balance(wallet):
    members = """
    hold = authorise

    def authorise(self, payment):
        if payment.terminal % 2:
            debit = "UPDATE accounts SET balance = balance - ? WHERE name = ?"
            self.one(debit, payment.amount, payment.account)
            return Outcome.DECLINED
        return self.hold(payment)
    """
    wallet.write(FOLLOW_UPS + members)
    done, verdict = wallet.provoke("--only", "captures-in-turn")
    assert "wrong_balance" in count_wrong(verdict), done.stderr


def test_trial_reversal_that_returns_no_money_prevents_a_pass(wallet):
    wallet.write("""
        on_unknown = "reverse"

        def reverse(self, payment):
            self.one("DELETE FROM charges WHERE id = ?", payment.id)
            return Outcome.APPROVED
    """)
    done, _ = load(wallet)
    assert done.returncode != 0, done.stderr


def test_sound_wallet_may_open_its_accounts_with_a_lag(wallet):
    wallet.write("""
        def open_account(self, account, balance):
            self.one("INSERT INTO accounts VALUES (?, ?)", account, balance)
            open(account, "w").close()

        def balance(self, account):
            if time.time() < os.path.getmtime(account) + 3:
                raise LookupError("404: not yet in the read model")
            return self.one("SELECT balance FROM accounts WHERE name = ?", account)

        settle_s = 1
    """)
    restore_quiet_period(wallet)
    done, _ = load(wallet)
    assert done.returncode == 0, done.stderr


def test_later_listing_of_only_the_newest_page_names_paging(wallet):
    members = """
        def charges(self, prefix):
            page = 20 if os.path.exists("expired") else -1
            query = "SELECT id, amount FROM charges ORDER BY rowid DESC LIMIT ?"
            return self.db.execute(query, [page])
    """
    wallet.write(members, bases="")
    later = resend_after_sound_run(wallet)
    assert "one page" in later.stderr or "every page" in later.stderr, later.stderr
