"""Tells Kessai how to pay through your system, list its charges, and break it.

This one is for an HTTP API. Any client library works, blocking or asynchronous, if Kessai's Python
has it. Kessai does not undo its payments, so use a test environment.
"""

import json
from collections.abc import Iterator, Mapping
from http.client import HTTPConnection
from typing import ClassVar

from kessai import Commands, Outcome, Payment, System

HOST = "127.0.0.1"
PORT = 8080


# `class PaymentApi(System, retries=2)` lets a terminal retry twice before it reverses or gives up.
# With `connection="terminal"` there, each terminal has its own instance and `self.terminal`.
class PaymentApi(System):
    """One connection. Kessai makes one call at a time on it, and drops it after a timeout."""

    # What your real terminals do when they get no reply: "retry", "reverse" or "give up".
    # "reverse" also needs a method `reverse(self, payment)`, which is written like `pay`.
    on_unknown = "retry"
    timeout_s = 2  # how long a terminal waits for a reply
    settle_s = 1  # how long a booking can take to appear in `charges`
    # How long a command can take, and then the recovery. It is also how long Kessai waits for a
    # missing booking, or for an answer to a repeat.
    recover_s = 60

    # The faults that a drill can name. Only drills run these shell commands, in this file's folder.
    faults: ClassVar[Mapping[str, Commands]] = {
        "primary": Commands(
            inject="./stop-primary.sh",
            repair="./start-primary.sh",  # also runs if `inject` fails, or the drill is interrupted
            # Must fail during the fault, and exit with 0 only when every replica follows one
            # primary again. With a weak check, such as a ping, an old primary may still list
            # payments that it will discard. `kessai verify RUN --system FILE` finds those later.
            healthy="./check-replication.sh",
            # If the fault leaves the system healthy, add `active`, which exits with 0 during it.
        ),
        # Without `repair`, it is a planned operation. It needs `active`, which asks the system
        # itself, and must fail before the operation and exit with 0 after it:
        # "cutover": Commands(
        #     inject="./cutover.sh", healthy="./check-replication.sh", active="./serves-new.sh"
        # ),
    }

    def __init__(self) -> None:
        """Connect. An exception here promises that nothing was sent."""
        self.http = HTTPConnection(HOST, PORT, timeout=10)
        self.http.connect()

    def pay(self, payment: Payment) -> Outcome:
        """Send one sale, once. Kessai retries it with the same id. An exception means UNKNOWN."""
        return self.post("/charges", payment)

    def refund(self, payment: Payment) -> Outcome:
        """Give back an amount of the sale `payment.original_id`. Optional.

        `authorise` and `capture` are written alike. If your system assigns its own ids, return
        `Reply(outcome, reference=its_id)` from `pay`, and use `payment.original_reference` here.
        """
        return self.post("/refunds", payment, sale=payment.original_id)

    def post(self, path: str, payment: Payment, **more: str) -> Outcome:
        """Send one request, and say what its response promises."""
        body = json.dumps({"id": payment.id, "amount": payment.amount, **more}).encode()
        headers = {"Content-Type": "application/json", "Idempotency-Key": payment.id}
        self.http.request("POST", path, body, headers)
        response = self.http.getresponse()
        response.read()
        if response.status in (200, 201):
            return Outcome.APPROVED  # promises that the amount is booked exactly once
        if response.status == 402:
            return Outcome.DECLINED  # promises that nothing was, or will be, booked
        return Outcome.UNKNOWN

    def charges(self, prefix: str) -> Iterator[tuple[str, int]]:
        """List the id and amount of every booking whose id starts with `prefix`.

        Read every page.
        List a duplicate twice, and a reversal or a refund with a negative amount.
        A list that has only one row for each id cannot show a duplicate charge.
        """
        self.http.request("GET", f"/charges?prefix={prefix}")
        response = self.http.getresponse()
        if response.status != 200:
            raise RuntimeError(f"GET /charges returned {response.status}")
        for charge in json.load(response):
            yield charge["id"], charge["amount"]

    def close(self) -> None:
        """Release the connection."""
        self.http.close()
