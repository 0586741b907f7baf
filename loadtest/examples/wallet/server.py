"""A wallet's API to test. A sale reads the balance, checks it, and writes the new one.

It books each id once, so its list of charges is always right. Without `--lock-accounts`, two
different sales can read the same balance. Both then pass the check, and the second write undoes
the first. A SELECT without FOR UPDATE behaves like this under READ COMMITTED.
"""

import argparse
import json
import threading
import time
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

ROUND_TRIP_S = 0.005
"""The time between reading a balance and writing it, as if a database kept it."""


class Ledger:
    """The balances and charges. Each change is logged with its amount and the new balance."""

    def __init__(self, log: Path, *, locks_accounts: bool) -> None:
        self.balances: dict[str, int] = {}
        self.charges: dict[str, int] = {}
        self._locks_accounts = locks_accounts
        self._row_locks: dict[str, threading.Lock] = {}
        self._log = log.open("a", buffering=1)
        self._log_lock = threading.Lock()

    def open_account(self, account: str, balance: int) -> None:
        """Create an account with its first deposit."""
        self._write(account, balance, balance)

    def pay(self, payment_id: str, account: str, amount: int) -> bool:
        """Book a sale unless it is booked already, and return whether it is approved."""
        # A lock on the id stops a payment's own retry, but no other sale on its account.
        row = account if self._locks_accounts else payment_id
        with self._row_locks.setdefault(row, threading.Lock()):
            if payment_id in self.charges:
                return True
            balance = self.balances.get(account, 0)
            if amount > balance:
                return False
            time.sleep(ROUND_TRIP_S)
            self._write(account, -amount, balance - amount)
            self.charges[payment_id] = amount
            return True

    def _write(self, account: str, change: int, balance: int) -> None:
        with self._log_lock:
            self.balances[account] = balance
            self._log.write(f"{account} {change} {balance}\n")


class Handler(BaseHTTPRequestHandler):
    """Serves one connection."""

    ledger: Ledger
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(ConnectionError):  # a terminal that has timed out hangs up
            super().handle()

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/accounts":
            self.ledger.open_account(body["account"], body["balance"])
            self.reply("opened")
        elif self.path == "/charges":
            is_approved = self.ledger.pay(body["id"], body["account"], body["amount"])
            self.reply("approved" if is_approved else "declined")
        else:
            self.reply("not found", HTTPStatus.NOT_FOUND)

    def do_GET(self) -> None:
        route, _, value = self.path.partition("=")
        if route == "/charges?prefix":
            charges = self.ledger.charges.copy()  # other threads may add to it
            self.reply([(id_, amount) for id_, amount in charges.items() if id_.startswith(value)])
        elif route == "/balance?account" and value in self.ledger.balances:
            self.reply(self.ledger.balances[value])
        elif route == "/health":
            self.reply("healthy")
        else:
            self.reply("not found", HTTPStatus.NOT_FOUND)

    def reply(self, content: object, status: HTTPStatus = HTTPStatus.OK) -> None:
        body = json.dumps(content).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingTCPServer):
    """Lets all terminals connect at once."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 1024


def main() -> None:
    """Serve on loopback until killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("port", type=int)
    parser.add_argument("log", type=Path)
    parser.add_argument(
        "--lock-accounts", action="store_true", help="serve one sale at a time on each account"
    )
    options = parser.parse_args()
    Handler.ledger = Ledger(options.log, locks_accounts=options.lock_accounts)
    Server(("127.0.0.1", options.port), Handler).serve_forever()


if __name__ == "__main__":
    main()
