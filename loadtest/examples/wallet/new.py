"""The new system: a wallet that locks an account while it checks and debits the balance."""

import json
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from kessai import Outcome, Payment, System, WithAccounts

OUTCOMES = {"approved": Outcome.APPROVED, "declined": Outcome.DECLINED}


class New(System, WithAccounts):
    """One connection to the wallet's API."""

    port_file = Path("state/new.port")  # written by `./ctl up`
    on_unknown = "retry"

    def __init__(self) -> None:
        self.http = HTTPConnection("127.0.0.1", int(self.port_file.read_text()), timeout=5)
        self.http.connect()  # a failure here tells Kessai that nothing was sent

    def open_account(self, account: str, balance: int) -> None:
        self.request("POST", "/accounts", {"account": account, "balance": balance})

    def balance(self, account: str) -> int:
        return int(self.request("GET", f"/balance?account={account}"))

    def pay(self, payment: Payment) -> Outcome:
        sale = {"id": payment.id, "account": payment.account, "amount": payment.amount}
        return OUTCOMES[self.request("POST", "/charges", sale)]

    def charges(self, prefix: str) -> list[tuple[str, int]]:
        return [(id_, amount) for id_, amount in self.request("GET", f"/charges?prefix={prefix}")]

    def request(self, method: str, path: str, body: object = None) -> Any:
        self.http.request(method, path, json.dumps(body).encode() if body else None)
        response = self.http.getresponse()
        content = response.read()
        if response.status != 200:  # in `pay`, an exception means that the outcome is unknown
            raise OSError(f"{method} {path}: status {response.status}")
        return json.loads(content)

    def close(self) -> None:
        self.http.close()
