"""The new system: an HTTP API that books each payment once, on a primary and its replica."""

import json
from collections.abc import Iterator, Mapping
from http.client import HTTPConnection
from pathlib import Path
from typing import ClassVar

from kessai import Commands, Outcome, Payment, System

OUTCOMES = {201: Outcome.APPROVED, 402: Outcome.DECLINED}


class New(System):
    """One connection to the API."""

    port_file = Path("state/new.port")  # written by `./ctl up`
    on_unknown = "retry"
    timeout_s = 1
    faults: ClassVar[Mapping[str, Commands]] = {
        "freeze": Commands("./ctl freeze new", "./ctl thaw new", healthy="./ctl healthy new"),
        "partition": Commands("./ctl cut new", "./ctl reconnect new", healthy="./ctl healthy new"),
    }

    def __init__(self) -> None:
        self.http = HTTPConnection("127.0.0.1", int(self.port_file.read_text()), timeout=5)
        self.http.connect()  # a failure here tells Kessai that nothing was sent

    def pay(self, payment: Payment) -> Outcome:
        return self.post("/charges", {"id": payment.id, "amount": payment.amount})

    def refund(self, payment: Payment) -> Outcome:
        refund = {"id": payment.id, "amount": payment.amount, "sale": payment.original_id}
        return self.post("/refunds", refund)

    def post(self, path: str, body: object) -> Outcome:
        self.http.request("POST", path, json.dumps(body).encode())
        response = self.http.getresponse()
        response.read()
        # A server error does not promise that nothing was booked.
        return OUTCOMES.get(response.status, Outcome.UNKNOWN)

    def charges(self, prefix: str) -> Iterator[tuple[str, int]]:
        self.http.request("GET", f"/charges?prefix={prefix}")
        for charge in json.load(self.http.getresponse()):
            yield charge["id"], charge["amount"]

    def close(self) -> None:
        self.http.close()
