"""An ISO 8583 host to test. It books a repeated sale again. Usage: host.py PORT FOLDER

It writes its bookings to FOLDER/settlement.csv, and every exchange to FOLDER/messages.log.
While FOLDER/lossy exists, it processes every request but drops one response in ten.
"""

import sys
import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer

from loadtest.examples.iso8583 import wire

# The second type of each pair is a repeat of the first.
SALES = ("0200", "0201")
REVERSALS = ("0420", "0421")

APPROVED = "00"
INVALID_TRANSACTION = "12"
DROP_EVERY = 10


class Host:
    """The books, which all connections share."""

    def __init__(self, folder: Path) -> None:
        self._lossy = folder / "lossy"
        self._settlement = (folder / "settlement.csv").open("a", buffering=1)
        self._log = (folder / "messages.log").open("a", buffering=1)
        self._charged: Counter[str] = Counter()
        self._reversed: set[str] = set()
        self._requests = 0
        self._lock = threading.Lock()

    def respond(self, request: dict[str, str]) -> dict[str, str] | None:
        """Process a request, and return its response, or None if that is dropped."""
        message_type = request[wire.TYPE]
        reference = request[wire.REFERENCE]
        with self._lock:
            code = self._process(message_type, reference, int(request[wire.AMOUNT]))
            self._requests += 1
            is_dropped = self._requests % DROP_EVERY == 0 and self._lossy.exists()
            fate = "dropped" if is_dropped else "sent"
            self._log.write(f"{message_type} {reference} {code} {fate}\n")
        if is_dropped:
            return None
        response_type = "0430" if message_type in REVERSALS else "0210"
        return {**request, wire.TYPE: response_type, wire.RESPONSE_CODE: code}

    def _process(self, message_type: str, reference: str, amount: int) -> str:
        """Book a sale or a reversal, and return the response code."""
        if message_type in REVERSALS:
            # A reversal can overtake its sale, which must then be declined.
            self._reversed.add(reference)
            if self._charged[reference]:
                self._book(reference, -self._charged[reference])
            return APPROVED
        if message_type in SALES and reference not in self._reversed:
            self._book(reference, amount)
            return APPROVED
        return INVALID_TRANSACTION

    def _book(self, reference: str, amount: int) -> None:
        self._charged[reference] += amount
        self._settlement.write(f"{reference},{amount}\n")


class Handler(StreamRequestHandler):
    """Serves one terminal."""

    host: Host
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(ConnectionError):
            while True:
                if response := self.host.respond(wire.receive(self.rfile)):
                    wire.send(self.wfile, response)


class Server(ThreadingTCPServer):
    """Lets all terminals connect at once."""

    request_queue_size = 1024


if __name__ == "__main__":
    port, folder = sys.argv[1:]
    Handler.host = Host(Path(folder))
    Server(("127.0.0.1", int(port)), Handler).serve_forever()
