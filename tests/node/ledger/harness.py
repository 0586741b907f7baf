"""An in-memory ledger for tests, with helpers that build, admit and apply commands."""

from typing import Any

from node.ledger.admission import Refusal, RefusalKind, admit
from node.ledger.apply import apply_payload, inquire, read_interim_totals
from node.ledger.audit import verify
from node.ledger.commands import (
    CardWrite,
    Command,
    Dcc,
    Outcome,
    Receipt,
    Service,
    ServiceTotal,
    State,
    Type,
    encode_batch,
    fingerprint,
    idempotency_key,
    newest_format,
)
from node.ledger.tables import MemoryStorage, Record

DATE = 20261123
START_MS = 1_795_395_600_000
OFFER = Dcc(667, "USD", "0.00667")
"""1,000 JPY in dollars, within a cent."""


class LedgerHarness:
    """An in-memory ledger. Each command that it builds gets the next STAN."""

    def __init__(self) -> None:
        self.storage = MemoryStorage()
        self.index = 0
        self.now_ms = START_MS
        self.stan = 0
        self.log_format = newest_format()
        self.log: list[tuple[int, bytes]] = []

    def command(
        self,
        service: Service | int,
        kind: Type,
        amount: int | None = None,
        *,
        of: str = "",
        terminal: str = "T1",
        merchant: str = "SHOP-1",
        token: str = "tok-one",
        stan: int | None = None,
        write: CardWrite = CardWrite.NONE,
        dcc: Dcc | None = None,
        expected: tuple[ServiceTotal, ...] | None = None,
    ) -> Command:
        """Build a command. The default amount is 1,000 yen."""
        if stan is None:
            self.stan += 1
            stan = self.stan
        if amount is None:
            amount = 0 if kind in (Type.BALANCE, Type.ADVICE, Type.CLOSE) else 1000
        if dcc is None and service == Service.DCC and kind in (Type.SALE, Type.AUTHORISE):
            dcc = OFFER
        return Command(
            key=idempotency_key(terminal, DATE, stan, kind),
            fingerprint=fingerprint(
                merchant, service, kind, amount, token, of, write, dcc, expected
            ),
            merchant=merchant,
            terminal=terminal,
            service=int(service),
            brand="",
            type=int(kind),
            amount_minor=amount,
            currency="JPY",
            business_date=DATE,
            stan=stan,
            card_token=token,
            original_key=of,
            dcc=dcc,
            card_write=int(write),
            expected=expected,
        )

    def apply(self, *commands: Command, log_format: int = 0) -> tuple[Receipt, ...]:
        """Put the commands in one entry of the log and apply it."""
        self.index += 1
        self.now_ms += 1
        payload = encode_batch(self.now_ms, commands, log_format or self.log_format)
        self.log.append((self.index, payload))
        return apply_payload(self.storage, self.index, payload)

    def do(
        self, service: Service | int, kind: Type, amount: int | None = None, **more: Any
    ) -> Receipt:
        """Apply one command in its own entry, bypassing admission."""
        return self.apply(self.command(service, kind, amount, **more))[0]

    def admit(self, command: Command) -> Receipt | Refusal | None:
        """Return the admission result for one command."""
        (answer,) = admit(self.storage, (command,))
        return answer

    def refusal(self, command: Command) -> RefusalKind | None:
        """Return the kind of refusal from admission, or None if there is none."""
        answer = self.admit(command)
        return answer.kind if isinstance(answer, Refusal) else None

    def inquire(self, key: str) -> Record:
        """Return the record of a key, which must exist."""
        record = inquire(self.storage, key)
        assert record is not None, f"{key} is not in the ledger"
        return record

    def state(self, key: str) -> State:
        """Return the current state of a transaction."""
        return State(self.inquire(key).state)

    def open(self, service: Service | int = 0, terminal: str = "T1") -> tuple[ServiceTotal, ...]:
        """The interim totals of a terminal."""
        return read_interim_totals(self.storage, terminal, int(service))

    def balance(self, service: Service, token: str = "tok-one") -> int:
        """Return an account's balance through a balance inquiry."""
        receipt = approved(self.do(service, Type.BALANCE, token=token))
        assert receipt.balance_minor is not None
        return receipt.balance_minor

    def assert_consistent(self) -> None:
        """Assert that the ledger passes the audit."""
        assert verify(self.storage) == []


def approved(receipt: Receipt) -> Receipt:
    """Assert that a receipt is an approval, and return it."""
    assert (receipt.outcome, receipt.response_code) == (Outcome.APPROVED, "00"), receipt
    return receipt


def declined(receipt: Receipt, code: str) -> Receipt:
    """Assert that a receipt is a decline with response code `code`, and return it."""
    assert (receipt.outcome, receipt.response_code) == (Outcome.DECLINED, code), receipt
    return receipt
