"""The new system: ISO 8583 terminals that reverse a sale if they get no response."""

import csv
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import ClassVar

from kessai import Commands, Outcome, Payment, System
from loadtest.examples.iso8583 import wire

OUTCOMES = {"00": Outcome.APPROVED, "12": Outcome.DECLINED}


class New(System, connection="terminal"):
    """A terminal's connection to the host."""

    host = "new"  # `./ctl up` writes its port to state/new.port
    on_unknown = "reverse"
    timeout_s = 1
    faults: ClassVar[Mapping[str, Commands]] = {
        "lossy": Commands("./ctl lose new", "./ctl mend new", healthy="./ctl healthy new"),
    }

    def __init__(self) -> None:
        port = int(Path(f"state/{self.host}.port").read_text())
        with socket.create_connection(("127.0.0.1", port), timeout=2) as connection:
            self.line = connection.makefile("rwb")  # keeps the socket open until it is closed

    def exchange(self, message_type: str, payment: Payment) -> Outcome:
        sale = {wire.AMOUNT: f"{payment.amount:012}", wire.TERMINAL: f"{payment.terminal:08}"}
        wire.send(self.line, {wire.TYPE: message_type, wire.REFERENCE: payment.id, **sale})
        return OUTCOMES.get(wire.receive(self.line)[wire.RESPONSE_CODE], Outcome.UNKNOWN)

    def pay(self, payment: Payment) -> Outcome:
        return self.exchange("0201" if payment.is_repeat else "0200", payment)

    def reverse(self, payment: Payment) -> Outcome:
        return self.exchange("0421" if payment.is_repeat else "0420", payment)

    def charges(self, prefix: str) -> Iterator[tuple[str, int]]:
        with open(f"state/{self.host}/settlement.csv", newline="") as file:
            for reference, amount in csv.reader(file):  # a reversal's amount is negative
                yield reference, int(amount)

    def close(self) -> None:
        self.line.close()
