"""Log and ledger as lines of JSON, for checkers that share no code with the ledger.

One object a line; its `kind` says what it is. In this order:

- `meta`: `format` (1), `node`, `disk_id`, `cluster_id`, `index` (everything below is as of this
  applied index), `epoch` and `chain_hash` of that entry, `prune_index`, `prune_hash`.
- `entry`, ascending, from `prune_index` + 1 to `index`: `index`, `epoch`, `hash`, `stamp_ms` (the
  leader's time, null for the first entry of an epoch), `keys`, and `commands`: for each key, in the
  same order, `key`, `fingerprint`, `merchant`, `terminal`, `service`, `brand`, `type`,
  `amount_minor`, `currency`, `card_token`, `original_key`, `card_write`, `acquirer`.
- `record`, by key: `key`, `fingerprint`, `terminal`, `merchant`, `service`, `brand`, `type` (0: a
  tombstone), `outcome`, `response_code`, `state` (now), `amount_minor`, `captured_minor`,
  `refunded_minor`, `original_key`, `card_token`, `card_write`, `close_number` (0: no value moved),
  `booked_terminal` (in whose books), `closing` (the key of the closing that took it, or will; ""),
  `index`, `settled_at_ms`, `rrn`, `approval_code`, `balance_minor` (as answered), `reason`;
  `card_amount_minor`, `card_currency`, `card_rate`: the holder's side of a DCC payment (0, "", "");
  `acquirer` ("": the ledger alone decided). Only where they apply: `receipt_state` (as answered, if
  it differs from `state`), `sent_at_ms` (of the request that the acquirer approved), and a close's
  `totals` and `expected` (the terminal's own), which list the *sums* of each service: `service`,
  `count`, `captured_minor`, `voided_minor`, `refunded_minor`.
- `balance`, by key: `key` (`service:card_token`), `service`, `card_token`, `amount_minor`,
  `used_by` (a coupon's redeeming key).
- `total`, by terminal, then service: `terminal`, `service`, `close_number` (of the next close),
  `count`, `captured_minor`, `voided_minor`, `refunded_minor`: open since the last close.
- `closing`, by key: `key`, `terminal`, `service`, `close_number`, `count`, `captured_minor`,
  `voided_minor`, `refunded_minor`, `close_key` (the CLOSE command's), `settled_at_ms`.
- `outbox`, by terminal, oldest first: a message that an acquirer has not accepted. The fields of a
  command, and `rrn`, `stamp_ms`, `original_rrn` ("": a pending payment, which has no record),
  `held_code` (the code of its rejection; "": it is not held) and `held_at_ms`.
- `decision`, by terminal, oldest first: an operator has resent or dismissed a held message. The
  fields of `outbox`, and `action` ("resend" or "dismiss"), `decided_at_ms`, `operator`, `reason`.
- `horizon`, only with retention: `date` (earlier records may have been deleted; 0: none yet),
  `start_ms` (when it began), `seen` (the dates noted since), `removed` (how many records).
- `forward`, by key: what deleted records had contributed. `key`, and `of` with one of these:
  "account": the fields of `balance`, with its key as `account`. "closings": `terminal`, `closings`
  (how many were deleted) and their sums. "period": `terminal`, `close_number`, and the sums of the
  deleted records of a closing that is still there.
- `end`: `lines`, how many came before. Without it the export was cut short.

Amounts are integers of minor units; hashes and fingerprints are hexadecimal; enumerations are the
numbers of `proto/settlement.proto` (CLOSE is type 20; 30 and above are the server's own commands).
Fields and kinds may be added: ignore unknown ones.
"""

from collections.abc import Generator, Iterable, Iterator
from typing import Final

import msgspec

from node.ledger.commands import Type, decode_batch
from node.ledger.forward import AccountForward, Forward, PeriodForward, decode_forward
from node.ledger.horizon import decode_horizon
from node.ledger.sums import period_of
from node.ledger.tables import (
    Account,
    Closing,
    LedgerStorage,
    OutboxItem,
    Record,
    Table,
    closing_key,
    decode_account,
    decode_closing,
    decode_decision,
    decode_outbox,
    decode_record,
    decode_terminal_totals,
    terminal_of,
)
from node.replication.log import Entry
from node.storage.snapshot import FrozenLedger

FORMAT: Final = 1

_COMMAND: Final = (
    "key fingerprint merchant terminal service brand type amount_minor currency card_token "
    "original_key card_write acquirer"
)
_RECEIPT: Final = (
    "key fingerprint outcome response_code index settled_at_ms rrn approval_code balance_minor "
    "reason"
)
_RECORD: Final = (
    "merchant service brand type state amount_minor captured_minor refunded_minor original_key "
    "card_token card_write close_number acquirer"
)
_SUMS: Final = "service count captured_minor voided_minor refunded_minor"

_encode = msgspec.json.Encoder().encode


def export_lines(frozen: FrozenLedger, node: str) -> Generator[str]:
    """Yield the log and the ledger as JSON lines, and close `frozen` afterwards.

    Raises `SnapshotFailed` if the view is cancelled.
    """
    try:
        for line in encode_lines(_export_objects(frozen, node)):
            frozen.check_cancelled()
            yield line
    finally:
        frozen.close()


def encode_lines(objects: Iterable[object]) -> Iterator[str]:
    """Yield the line of each export object, and then the `end` line."""
    count = 0
    for fields in objects:
        yield _encode(fields).decode()
        count += 1
    yield _encode({"kind": "end", "lines": count}).decode()


def _export_objects(frozen: FrozenLedger, node: str) -> Iterator[dict[str, object]]:
    """Yield the export's objects: the meta row, the log entries, then the ledger rows."""
    meta = frozen.meta
    yield {
        "kind": "meta",
        "format": FORMAT,
        "node": node,
        "disk_id": meta.disk_id,
        "cluster_id": meta.cluster_id,
        "index": frozen.last.index,
        "epoch": frozen.last.epoch,
        "chain_hash": frozen.last.hash.hex(),
        "prune_index": meta.prune_index,
        "prune_hash": meta.prune_hash,
    }
    yield from map(entry_object, frozen.entries())
    yield from ledger_objects(frozen.rows)


def ledger_objects(rows: LedgerStorage) -> Iterator[dict[str, object]]:
    """Yield an export object for each row that the format has, in the format's order."""
    for _, value in rows.scan(Table.RECORD):
        yield record_fields(decode_record(value))
    for key, value in rows.scan(Table.BALANCE):
        yield {"kind": "balance", "key": key, **_account_fields(key, decode_account(value))}
    for terminal, value in rows.scan(Table.TOTAL):
        for _, line in sorted(decode_terminal_totals(value).items()):
            yield {
                "kind": "total",
                "terminal": terminal,
                "close_number": line.close_number,
                **_pick_fields(line, _SUMS),
            }
    for key, value in rows.scan(Table.CLOSING):
        yield closing_fields(key, decode_closing(value))
    yield from message_objects(rows)
    for key, value in rows.scan(Table.FORWARD):
        yield {"kind": "forward", "key": key, **_forward_fields(decode_forward(value))}


def message_objects(rows: LedgerStorage) -> Iterator[dict[str, object]]:
    """Yield the objects of the messages to acquirers and the decisions, and then the horizon."""
    for _, value in rows.scan(Table.OUTBOX):
        for item in decode_outbox(value):
            yield {"kind": "outbox", **_message_fields(item)}
    for _, value in rows.scan(Table.DECISION):
        decision = decode_decision(value)
        yield {
            "kind": "decision",
            **_message_fields(decision.item),
            "action": Type(decision.type).name.lower(),
            **_pick_fields(decision, "decided_at_ms operator reason"),
        }
    for _, value in rows.scan(Table.HORIZON):
        horizon = decode_horizon(value)
        yield {"kind": "horizon", **_pick_fields(horizon, "date start_ms seen removed")}


def _account_fields(key: str, account: Account) -> dict[str, object]:
    """Return the export fields of the account or coupon with this key in table BALANCE."""
    service, _, card_token = key.partition(":")
    return {
        "service": int(service),
        "card_token": card_token,
        "amount_minor": account.balance_minor,
        "used_by": account.used_by,
    }


def _forward_fields(row: Forward) -> dict[str, object]:
    """Return the export fields of a brought-forward row."""
    if isinstance(row, AccountForward):
        return {"of": "account", "account": row.key, **_account_fields(row.key, row.account)}
    sums = _pick_fields(row.total, _SUMS)
    if isinstance(row, PeriodForward):
        return {"of": "period", **_pick_fields(row, "terminal close_number"), **sums}
    return {"of": "closings", **_pick_fields(row, "terminal closings"), **sums}


def closing_fields(key: str, closing: Closing) -> dict[str, object]:
    """Convert the row `key` of table CLOSING to its export object."""
    return {
        "kind": "closing",
        "key": key,
        "terminal": closing.terminal,
        "close_number": closing.close_number,
        **_pick_fields(closing.total, _SUMS),
        "close_key": closing.key,
        "settled_at_ms": closing.settled_at_ms,
    }


def _message_fields(item: OutboxItem) -> dict[str, object]:
    """Return the export fields of a message to an acquirer."""
    fields = _pick_fields(item, "rrn stamp_ms original_rrn held_code held_at_ms")
    return _pick_fields(item.command, _COMMAND) | fields


def entry_object(entry: Entry) -> dict[str, object]:
    """Convert a log entry to its export object."""
    batch = decode_batch(entry.payload) if entry.payload else None
    commands = batch.commands if batch else ()
    return {
        "kind": "entry",
        "index": entry.index,
        "epoch": entry.epoch,
        "hash": entry.hash.hex(),
        "stamp_ms": batch.stamp_ms if batch else None,
        "keys": [command.key for command in commands],
        "commands": [_pick_fields(command, _COMMAND) for command in commands],
    }


def record_fields(record: Record) -> dict[str, object]:
    """Convert a ledger record to its export object, which has all that the record holds."""
    receipt = record.receipt
    booked, service, close_number = period_of(record)
    closing = closing_key(booked, service, close_number)
    fields = {
        "kind": "record",
        "terminal": terminal_of(receipt.key),
        **_pick_fields(receipt, _RECEIPT),
        **_pick_fields(record, _RECORD),
        "booked_terminal": booked,
        "closing": closing if record.close_number else "",
        "card_amount_minor": record.dcc.card_amount_minor if record.dcc else 0,
        "card_currency": record.dcc.card_currency if record.dcc else "",
        "card_rate": record.dcc.rate if record.dcc else "",
    }
    if receipt.state != record.state:
        fields["receipt_state"] = receipt.state
    if record.sent_at_ms:
        fields["sent_at_ms"] = record.sent_at_ms
    for name, totals in (("totals", receipt.totals), ("expected", receipt.expected)):
        if totals:
            fields[name] = [_pick_fields(total, _SUMS) for total in totals]
    return fields


def _pick_fields(of: msgspec.Struct, names: str) -> dict[str, object]:
    """Copy the named fields of a struct to a dict, with bytes as hexadecimal."""
    values = {name: getattr(of, name) for name in names.split()}
    return {name: v.hex() if isinstance(v, bytes) else v for name, v in values.items()}
