"""A wallet for tests that needs no server: it keeps its accounts in an SQLite file.

`BUG` names what it gets wrong, or a habit of a sound one.
"""

import json
import sqlite3
import textwrap
from contextlib import closing

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INT);
CREATE TABLE charges (id TEXT PRIMARY KEY, amount INT, account TEXT, original TEXT);
CREATE TABLE holds (id TEXT PRIMARY KEY, amount INT, account TEXT);
CREATE TABLE baskets (id TEXT);
CREATE TABLE merchant (total INT);
INSERT INTO merchant VALUES (500);
"""

SOURCE = """\
import contextlib, os, sqlite3, time
from kessai import *

BUG = {bug!r}


class Wallet(System, {bases}):
    on_unknown = "retry"
    settle_s = 0.05
    timeout_s = 5

    def __init__(self):
        self.db = sqlite3.connect("wallet.db", isolation_level=None, timeout=5)
        self.db.execute("PRAGMA synchronous = OFF")

    def one(self, query, *values):
        return (self.db.execute(query, values).fetchone() or [None])[0]

    @contextlib.contextmanager
    def locked(self):
        self.db.execute("BEGIN IMMEDIATE")
        with self.db:
            yield

    def open_account(self, account, balance):
        self.one("INSERT INTO accounts VALUES (?, ?)", "W-" + account, balance)
        return Reply(Outcome.APPROVED, "W-" + account)

    def balance(self, account):
        held = self.one("SELECT total(amount) FROM holds WHERE account = ?", account)
        return self.one("SELECT balance FROM accounts WHERE name = ?", account) - held

    def totals(self):
        return {{"merchant": self.one("SELECT total FROM merchant")}}

    def prepare(self, payment):
        self.one("INSERT INTO baskets VALUES (?)", payment.id)
        return ("basket", payment.id.encode())

    def pay(self, payment):
        return self.book(payment, payment.amount)

    def book(self, payment, amount, limit=None):
        if isinstance(self, WithPreparation):
            assert payment.prepared == ("basket", (payment.original_id or payment.id).encode())
        seen = Wallet.balance(self, payment.account) if payment.account else amount
        time.sleep(0.005)
        with self.locked():
            if self.one("SELECT 1 FROM charges WHERE id = ?", payment.id):
                if BUG == "double credit":
                    self.one("UPDATE merchant SET total = total + ?", amount)
                return Outcome.APPROVED
            now = Wallet.balance(self, payment.account) if payment.account else amount
            used = "SELECT abs(total(amount)) FROM charges WHERE original = ?"
            if limit and self.one(used, payment.original_id) + payment.amount > limit:
                return Outcome.DECLINED
            if amount > (seen if BUG == "overspends" else now):
                return Outcome.DECLINED
            row = payment.id, amount, payment.account, payment.original_id
            self.one("INSERT INTO charges VALUES (?, ?, ?, ?)", *row)
            debit = amount + (now - seen if BUG == "lost update" and seen > 9999 else 0)
            update = "UPDATE accounts SET balance = balance - ? WHERE name = ?"
            self.one(update, debit, payment.account)
            self.one("UPDATE merchant SET total = total + ?", amount)
        return Outcome.APPROVED

    def charges(self, prefix):
        return self.db.execute("SELECT id, amount FROM charges WHERE id LIKE ?", [prefix + "%"])
"""

FOLLOW_UPS = """
    def refund(self, payment):
        sale = self.one("SELECT amount FROM charges WHERE id = ?", payment.original_id)
        return self.book(payment, -payment.amount, sale)

    def authorise(self, payment):
        row = payment.id, payment.amount, payment.account
        self.one("INSERT OR IGNORE INTO holds VALUES (?, ?, ?)", *row)
        return Reply(Outcome.APPROVED, f"{payment.id} {payment.amount}")

    def capture(self, payment):
        self.one("DELETE FROM holds WHERE id = ?", payment.original_id)
        return self.book(payment, payment.amount, int(payment.original_reference.split()[1]))
"""

ALL = "WithAccounts, WithTotals, WithPreparation"


class Wallet:
    """The wallet's file and database, in the folder of a `Shop` whose commands it uses."""

    def __init__(self, shop):
        self.shop = shop
        self.run = shop.run
        self.path = shop.path
        shop.shorten_quiet_period()
        with self._connect() as database:
            database.executescript(SCHEMA)
        self.write()

    def _connect(self):
        return closing(sqlite3.connect(self.shop.folder / "wallet.db", isolation_level=None))

    def write(self, members="", *, bug="", bases=ALL):
        added = textwrap.indent(textwrap.dedent(members), "    ")
        self.path.write_text(f"{SOURCE.format(bug=bug, bases=bases)}\n{added}\n")

    def query(self, text):
        with self._connect() as database:
            return database.execute(text).fetchall()

    def provoke(self, *options, hold_s=3, rate=60):
        """Run a short copy of `retries`, and return the process and its verdict."""
        drill = self.shop.folder / "short.toml"
        text = self.run("drill", "show", "retries").stdout
        drill.write_text(text.replace("for_s = 25", f"for_s = {hold_s}"))
        usual = "--system", self.path, "--rate", rate, "--skip", "late-retry", "--json"
        done = self.run("drill", "run", drill, *usual, *options)
        document = json.loads(done.stdout)
        return done, document["runs"][0] if "runs" in document else document


def count_wrong(verdict):
    """Return the count of each checker that has found something."""
    return {each["checker"]: each["affected"] for each in verdict["findings"] if each["affected"]}


def list_claims(verdict, *, checked):
    return [each["text"] for each in verdict["claims"] if each["is_checked"] is checked]
