"""A payment API to test. One process models a primary and its replica.

While the link between them is cut, the replica is taken to be promoted. Some time after the link
is back, the old primary notices that, and discards whatever the replica lacks. Databases with
asynchronous replication and automatic failover behave like this.
"""

import argparse
import json
import threading
from collections import Counter
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import NotRequired, TypedDict

REJOIN_DELAY_S = 20
"""How long a primary that was cut off keeps its own payments after the link is back."""


class Charge(TypedDict):
    """One booking. A refund has a negative amount, and the id of its `sale`."""

    id: str
    amount: int
    sale: NotRequired[str]


class Ledger:
    """The books of the primary and the replica. Each change to the primary's is also logged."""

    def __init__(self, log: Path, *, is_idempotent: bool, is_synchronous: bool) -> None:
        self.is_idempotent = is_idempotent
        self.is_synchronous = is_synchronous
        self.is_linked = True
        self.is_replicating = True
        self.primary: list[Charge] = []
        self._replica_length = 0  # the replica holds this many of the primary's first charges
        self._ids: set[str] = set()
        self._refundable: Counter[str] = Counter()  # by sale
        self._log = log.open("a", buffering=1)
        self._lock = threading.Lock()

    def book(self, charge: Charge) -> HTTPStatus:
        """Book a sale or a refund, and return the status of the response."""
        sale = charge.get("sale", charge["id"])
        with self._lock:
            if self.is_synchronous and not self.is_replicating:
                return HTTPStatus.SERVICE_UNAVAILABLE
            if self.is_idempotent and charge["id"] in self._ids:
                return HTTPStatus.CREATED
            if self.is_idempotent and self._refundable[sale] + charge["amount"] < 0:
                return HTTPStatus.PAYMENT_REQUIRED
            self.primary.append(charge)
            self._ids.add(charge["id"])
            self._refundable[sale] += charge["amount"]
            self._log.write(f"booked {charge['id']} {charge['amount']}\n")
            if self.is_replicating:
                self._replica_length = len(self.primary)
            return HTTPStatus.CREATED

    def cut(self) -> None:
        """Cut the link to the replica. Terminals still reach the primary."""
        with self._lock:
            self.is_linked = False
            self.is_replicating = False

    def reconnect(self) -> None:
        """Restore the link. A primary that has nothing to discard rejoins at once."""
        with self._lock:
            if not self.is_linked:
                self.is_linked = True
                has_diverged = len(self.primary) > self._replica_length
                threading.Timer(REJOIN_DELAY_S if has_diverged else 0, self._rejoin).start()

    def _rejoin(self) -> None:
        """Adopt the replica's book, unless the link has been cut again."""
        with self._lock:
            if not self.is_linked:
                return
            for charge in self.primary[self._replica_length :]:
                self._log.write(f"discarded {charge['id']} {charge['amount']}\n")
            self.primary = self.primary[: self._replica_length]
            self._ids = {charge["id"] for charge in self.primary}
            self._refundable.clear()
            for charge in self.primary:
                self._refundable[charge.get("sale", charge["id"])] += charge["amount"]
            self.is_replicating = True


class Handler(BaseHTTPRequestHandler):
    """Serves one connection."""

    ledger: Ledger
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(ConnectionError):  # a terminal that has timed out hangs up
            super().handle()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/charges":
            self.reply(self.ledger.book(json.loads(body)))
        elif self.path == "/refunds":
            refund = json.loads(body)
            self.reply(self.ledger.book(refund | {"amount": -refund["amount"]}))
        elif self.path == "/cut":
            self.ledger.cut()
            self.reply(HTTPStatus.OK)
        elif self.path == "/reconnect":
            self.ledger.reconnect()
            self.reply(HTTPStatus.OK)
        else:
            self.reply(HTTPStatus.NOT_FOUND)

    def do_GET(self) -> None:
        path, _, prefix = self.path.partition("?prefix=")
        checks = {"/link": self.ledger.is_linked, "/health": self.ledger.is_replicating}
        if path == "/charges":
            charges = [charge for charge in self.ledger.primary if charge["id"].startswith(prefix)]
            self.reply(HTTPStatus.OK, json.dumps(charges).encode())
        elif path in checks:
            self.reply(HTTPStatus.OK if checks[path] else HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self.reply(HTTPStatus.NOT_FOUND)

    def reply(self, status: HTTPStatus, body: bytes = b"") -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingTCPServer):
    """While it is frozen, the kernel still accepts the terminals' connections and requests."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 1024


def main() -> None:
    """Serve on loopback until killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("port", type=int)
    parser.add_argument("log", type=Path)
    parser.add_argument(
        "--idempotent", action="store_true", help="book each id once, and no refund above its sale"
    )
    parser.add_argument("--synchronous", action="store_true", help="never approve alone")
    options = parser.parse_args()
    Handler.ledger = Ledger(
        options.log, is_idempotent=options.idempotent, is_synchronous=options.synchronous
    )
    Server(("127.0.0.1", options.port), Handler).serve_forever()


if __name__ == "__main__":
    main()
