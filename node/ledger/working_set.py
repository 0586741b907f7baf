"""The ledger rows that one batch of commands reads and changes."""

from collections.abc import Mapping, Sequence
from typing import Final

from node.ledger.commands import ACQUIRER_FORMAT, RESULT_TYPES, Batch, Command, Type
from node.ledger.services import KEEPS_ACCOUNT
from node.ledger.tables import (
    Account,
    Closing,
    Decision,
    LedgerStorage,
    OpenTotal,
    Outbox,
    Record,
    Table,
    TerminalTotals,
    account_key,
    claim_key,
    closing_key,
    decode_account,
    decode_record,
    decode_terminal_totals,
    encode,
    encode_outbox,
    encode_record,
    read_outboxes,
    read_texts,
    terminal_of,
)

_ADVICE: Final = int(Type.ADVICE)
_EARN: Final = int(Type.EARN)
_REVERSAL: Final = int(Type.REVERSAL)


class WorkingSet:
    """Caches the ledger rows that one batch reads and changes, until `write`.

    Each command sees the changes of earlier ones. `stamp_ms`, `log_format`, `index` and `serial`
    are the entry's; `rrn` is the current command's retrieval reference number. `horizon_date`
    is the horizon's date.
    """

    def __init__(self, storage: LedgerStorage, batch: Batch, index: int) -> None:
        """Load every ledger row that a batch's commands can touch, with one read per table."""
        keys: set[str] = set()
        terminals: set[str] = set()
        accounts: set[str] = set()
        claims: set[str] = set()
        linked: list[Command] = []
        for command in batch.commands:
            keys.add(command.key)
            terminals.add(command.terminal)
            if command.original_key:
                linked.append(command)
                keys.add(command.original_key)
                if command.type == _ADVICE:
                    terminals.add(terminal_of(command.original_key))
                elif command.type in RESULT_TYPES:
                    keys.remove(command.key)
            elif command.acquirer:
                linked.append(command)
            if command.service in KEEPS_ACCOUNT:
                accounts.add(account_key(command.service, command.card_token))
                if command.type == _EARN:
                    claims.add(claim_key(command.merchant, command.original_key or command.key))
        self.records: dict[str, Record] = {
            key: decode_record(row) for key, row in storage.get(Table.RECORD, keys).items()
        }
        self._totals: dict[str, TerminalTotals] = {
            key: decode_terminal_totals(row)
            for key, row in storage.get(Table.TOTAL, terminals).items()
        }
        self._accounts: dict[str, Account] = {}
        if accounts:
            for key, row in storage.get(Table.BALANCE, accounts).items():
                self._accounts[key] = decode_account(row)
        self._owners = read_texts(storage, Table.OWNER, terminals if batch.log_format >= 4 else ())
        self._claims = read_texts(storage, Table.CLAIM, claims)
        self._outboxes: dict[str, Outbox] = {}
        if linked and batch.log_format >= ACQUIRER_FORMAT:
            self._outboxes = read_outboxes(storage, self._outboxes_needed(linked))
        self._changed_outboxes: set[str] = set()
        self._changed_owners: set[str] = set()
        self._changed_claims: set[str] = set()
        self._changed_records: set[str] = set()
        self._changed_accounts: set[str] = set()
        self._changed_totals: set[str] = set()
        self._closings: list[tuple[str, bytes]] = []
        self._decisions: list[tuple[str, bytes]] = []
        self.index = index
        self.serial = index + batch.reference_offset
        self.stamp_ms = batch.stamp_ms
        self.log_format = batch.log_format
        self.rrn = ""
        self.horizon_date = 0
        self.storage = storage  # for control commands, whose tables are not cached here

    def _outboxes_needed(self, commands: Sequence[Command]) -> set[str]:
        """Return the terminals whose outbox these payments and follow-ups may use.

        An original without a record may be pending, or be resolved earlier in the same batch. In
        the second case its RESOLVE names the terminal.
        """
        needed = set()
        for command in commands:
            original = self.records.get(command.original_key)
            if (
                command.acquirer
                or command.type in RESULT_TYPES
                or (original.acquirer if original else command.type == _REVERSAL)
            ):
                needed.add(terminal_of(command.original_key or command.key))
        return needed

    def outbox(self, payment_key: str) -> Outbox:
        """Return the outbox that holds a payment's messages. Change it with `put_outbox`."""
        return self._outboxes.get(terminal_of(payment_key), [])

    def put_outbox(self, payment_key: str, items: Outbox) -> None:
        """Replace the outbox that holds a payment's messages."""
        terminal = terminal_of(payment_key)
        self._outboxes[terminal] = items
        self._changed_outboxes.add(terminal)

    def put_decision(self, decision: Decision) -> None:
        """Store an operator's decision under the terminal and the current reference number."""
        key = f"{terminal_of(decision.item.payment_key)}.{self.rrn}"
        self._decisions.append((key, encode(decision)))

    def put_record(self, record: Record) -> None:
        """Write a record under its receipt's key."""
        key = record.receipt.key
        self.records[key] = record
        self._changed_records.add(key)

    def terminal_totals(self, terminal: str) -> TerminalTotals:
        """Return a terminal's totals per payment service since its last daily close.

        The result is the cached, mutable dict, which is created if absent.
        """
        by_service = self._totals.get(terminal)
        if by_service is None:
            by_service = self._totals[terminal] = {}
        return by_service

    def put_open_total(self, terminal: str, line: OpenTotal) -> None:
        """Replace a terminal's open total for one service."""
        self.terminal_totals(terminal)[line.service] = line
        self._changed_totals.add(terminal)

    def is_used_by_other_merchant(self, terminal: str, merchant: str) -> bool:
        """Whether another merchant has open totals at this terminal."""
        return self._owners.get(terminal, merchant) != merchant and any(
            line.count for line in self.terminal_totals(terminal).values()
        )

    def book_open_total(self, terminal: str, merchant: str, line: OpenTotal) -> None:
        """Update a terminal's running total for one service, and record which merchant uses it.

        Requires that `is_used_by_other_merchant` is false.
        """
        self.put_open_total(terminal, line)
        if self.log_format >= 4 and self._owners.get(terminal) != merchant:
            self._owners[terminal] = merchant
            self._changed_owners.add(terminal)

    def find_claim(self, merchant: str, receipt_key: str) -> str:
        """Return the key of the EARN that claimed points for a purchase receipt, or ""."""
        return self._claims.get(claim_key(merchant, receipt_key), "")

    def put_claim(self, merchant: str, receipt_key: str, earn_key: str) -> None:
        """Record which EARN claimed a receipt's points; an empty `earn_key` releases the claim."""
        key = claim_key(merchant, receipt_key)
        self._claims[key] = earn_key
        self._changed_claims.add(key)

    def account(self, service: int, card_token: str) -> Account:
        """Return a card's stored-value account or coupon state, or an empty one if it has none."""
        return self._accounts.get(account_key(service, card_token), _EMPTY)

    def put_account(self, service: int, card_token: str, account: Account) -> None:
        """Write the account or coupon of a card token."""
        key = account_key(service, card_token)
        self._accounts[key] = account
        self._changed_accounts.add(key)

    def put_closing(self, closing: Closing) -> None:
        """Store the final totals of one service at a daily close."""
        key = closing_key(closing.terminal, closing.total.service, closing.close_number)
        self._closings.append((key, encode(closing)))

    def write(self, storage: LedgerStorage) -> None:
        """Write all changed rows to `storage`, with one sorted `put` per table."""
        if keys := sorted(self._changed_records):
            storage.put(Table.RECORD, [(key, encode_record(self.records[key])) for key in keys])
        changes: tuple[tuple[Table, Mapping[str, object], set[str]], ...] = (
            (Table.TOTAL, self._totals, self._changed_totals),
            (Table.BALANCE, self._accounts, self._changed_accounts),
            (Table.OWNER, self._owners, self._changed_owners),
            (Table.CLAIM, self._claims, self._changed_claims),
        )
        for table, rows, changed in changes:
            if changed:
                storage.put(table, [(key, encode(rows[key])) for key in sorted(changed)])
        if keys := sorted(self._changed_outboxes):
            storage.put(Table.OUTBOX, [(key, encode_outbox(self._outboxes[key])) for key in keys])
        if self._decisions:
            storage.put(Table.DECISION, sorted(self._decisions))
        if self._closings:
            storage.put(Table.CLOSING, sorted(self._closings))


_EMPTY: Final = Account()
