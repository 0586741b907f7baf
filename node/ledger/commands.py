"""Commands, receipts and the encoding of log entries.

A batch of commands is encoded once, by the leader, with the time it stamped (C3); every replica
decodes the same bytes and reaches the same receipts. MessagePack arrays: small, and both ways in C.
The first field of a batch is its format, so an older log stays readable.

`gc=False`: none of these can refer to itself, and the collector's rounds would cost as much as the
rules.
"""

import enum
import hashlib
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from kessai_wire.keys import MESSAGE_CLASS as MESSAGE_CLASS
from kessai_wire.keys import idempotency_key as idempotency_key
from kessai_wire.keys import terminal_of
from kessai_wire.values import CardWrite as CardWrite
from kessai_wire.values import Dcc as Dcc
from kessai_wire.values import Service as Service
from kessai_wire.values import ServiceTotal as ServiceTotal
from kessai_wire.values import State as State
from kessai_wire.values import Type as Type
from node.ledger.references import OFFSET_FORMAT

LOG_FORMATS: Final[dict[int, str]] = {
    1: "batches of commands, stamped by the leader",
    2: "service windows; the centre computes DCC card amounts; advices are tied to their terminal",
    3: "a reversal of what charges nothing is approved; points are given for 30 days",
    4: "points against a receipt; totals belong to one merchant; the registry; window history",
    5: "an offset for reference numbers, which a forced failover raises",
    6: "acquirers: pending payments, and the advices and reversals that await delivery",
    7: "rejected messages are held for an operator; a payment's time; expired holds are released",
    8: "retention: the horizon, and the deletion of archived records",
    9: "the ledger stores its retention policy, and which archive objects hold its deleted records"
    "; nonces; reversals from before the horizon; corrections of the time",
}
"""The formats of log entries, and what each one brought.

A node reads all that its release knows. A leader writes the one of its cluster (E6), which may
have older nodes: what a later format brought is refused until `kessai upgrade finish`.

Applying an entry must always produce the same rows, so any rule change that alters a row, even the
wording of a stored decline, needs a new format (tests/node/ledger/test_log_formats.py).
"""

ACQUIRER_FORMAT: Final = 6
"""The first log format in which a command may name an acquirer."""

NO_ACQUIRER: Final = "(none)"
"""Stands for the acquirer of a card payment that is declined because it has none (Q12).

Only a command that names an acquirer can bring its own decline. With this name, which no acquirer
can have, every release since `ACQUIRER_FORMAT` stores that decline in the same way.
"""

HELD_FORMAT: Final = 7
"""The first log format that can hold a message which an acquirer has rejected."""

RETENTION_FORMAT: Final = 8
"""The first log format that can raise the horizon and delete records."""

POLICY_FORMAT: Final = 9
"""The first log format in which the ledger stores its retention policy, and enforces it."""

LATE_REVERSAL_FORMAT: Final = 9
"""The first log format that executes a reversal from before the horizon, if it has its payment."""

NONCE_FORMAT: Final = 9
"""The first log format in which a fingerprint may end with its request's nonce."""

DIGEST_BYTES: Final = 16
"""The length of a fingerprint without a nonce."""

CORRECTION_FORMAT: Final = 9
"""The first log format in which an operator can correct the ledger's time."""


def newest_format() -> int:
    """Return the newest log format that this release reads and writes."""
    return max(LOG_FORMATS)


class Outcome(enum.IntEnum):
    """The result of a logged command; 1 to 3 as in proto/settlement.proto.

    The others are never stored or sent to a terminal. PENDING: the payment awaits its acquirer's
    decision. INTERNAL: the command was the server's own, and settled nothing. ARCHIVED: the command
    was not executed, because only the archive can tell what became of its payment.
    """

    APPROVED = 1
    DECLINED = 2
    MISMATCH = 3
    PENDING = 4
    INTERNAL = 5
    ARCHIVED = 6


class AcquirerResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How the message with reference number `rrn` ended: with a response, or by giving up.

    `needs_reversal` is set if the acquirer may have charged a payment that `code` declines. If it
    is known to have done so, `approval_code` is set too.
    """

    rrn: str
    code: str
    approval_code: str = ""
    reason: str = ""
    needs_reversal: bool = False


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A validated request as stored in the log. For CLOSE, `service` 0 means all services.

    `expected` is a CLOSE's own totals; None when the terminal sent none. `acquirer` decides a SALE
    or AUTHORISE, unless `result` already declines it. The `RESULT_TYPES` apply their `result` to a
    message of the payment `original_key`, if `stan` is that message's version.
    """

    key: str
    fingerprint: bytes
    merchant: str
    terminal: str
    service: int
    brand: str
    type: int
    amount_minor: int
    currency: str
    business_date: int
    stan: int
    card_token: str = ""
    card_last4: str = ""
    original_key: str = ""
    dcc: Dcc | None = None
    card_write: int = 0
    memo: str = ""
    expected: tuple[ServiceTotal, ...] | None = None
    acquirer: str = ""
    result: AcquirerResult | None = None


class Receipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored response to a command, replayed on retries. Only a CLOSE has `totals`."""

    key: str
    fingerprint: bytes
    outcome: int
    response_code: str
    rrn: str
    approval_code: str
    state: int
    balance_minor: int | None
    settled_at_ms: int
    index: int
    reason: str
    replayed: bool = False
    totals: tuple[ServiceTotal, ...] = ()
    expected: tuple[ServiceTotal, ...] = ()


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of one log entry.

    Reference numbers derive from the entry's index plus `reference_offset` (references.py).
    """

    log_format: int
    stamp_ms: int
    commands: tuple[Command, ...]
    reference_offset: Annotated[int, msgspec.Meta(ge=0)] = 0


class PayloadError(ValueError):
    """A log payload this version cannot read; applying stops rather than guesses."""


HELD_TYPES: Final = frozenset(map(int, (Type.HOLD, Type.RESEND, Type.DISMISS, Type.REVERSE_AGAIN)))
"""The commands that need `HELD_FORMAT`."""

RESULT_TYPES: Final = HELD_TYPES | {int(Type.RESOLVE), int(Type.ACKNOWLEDGE)}
"""The commands that change an outbox."""

WITHOUT_RECORD: Final = RESULT_TYPES | {int(Type.ARCHIVE)}
"""The commands that have no record of their own."""

_PENDING: Final = int(Outcome.PENDING)
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Batch)


def fingerprint(*content: object) -> bytes:
    """Hash a request's significant fields to 16 bytes, to tell a retry from a reused key (C1)."""
    return hashlib.sha256(_encoder.encode(content)).digest()[:DIGEST_BYTES]


def with_nonce(digest: bytes, nonce: int) -> bytes:
    """Append a request's 32-bit nonce to its fingerprint. 0 means that it has none."""
    return digest + nonce.to_bytes(4) if nonce else digest


def is_same_request(one: bytes, other: bytes) -> bool:
    """Whether two fingerprints have the same content and, if both have one, the same nonce (C1).

    A retry may lack the nonce, because clients and nodes of earlier releases drop it.
    """
    return one == other or one == other[:DIGEST_BYTES] or other == one[:DIGEST_BYTES]


def control_command(key: str, text: str) -> Command:
    """Build an admin (non-payment) ledger command with `text` as its payload.

    Its type is ORDER.

    `key` must hold exactly one dot.
    """
    return Command(
        key=key,
        fingerprint=fingerprint(text),
        merchant="",
        terminal="",
        service=0,
        brand="",
        type=int(Type.ORDER),
        amount_minor=0,
        currency="",
        business_date=0,
        stan=0,
        memo=text,
    )


def result_command(
    kind: Type, payment_key: str, result: AcquirerResult, version: int = 0, memo: str = ""
) -> Command:
    """Build a command of the `RESULT_TYPES` for one version of a payment's message."""
    key = f"{payment_key}/{int(kind)}/{result.rrn}" + (f"/{version}" if version else "")
    command = Command(
        key=key,
        fingerprint=b"",
        merchant="",
        terminal=terminal_of(payment_key),
        service=0,
        brand="",
        type=int(kind),
        amount_minor=0,
        currency="",
        business_date=0,
        stan=version,
    )
    return msgspec.structs.replace(command, original_key=payment_key, result=result, memo=memo)


def count_settled(receipts: Iterable[Receipt]) -> int:
    """Count the receipts that are final results, and not steps of an exchange with an acquirer."""
    return sum(receipt.outcome < _PENDING for receipt in receipts)


def encode_batch(
    stamp_ms: int,
    commands: tuple[Command, ...],
    log_format: int = newest_format(),
    reference_offset: int = 0,
) -> bytes:
    """Encode commands as a log entry's payload, with the leader's Unix time in ms (C3).

    Raises `ValueError` for an offset or an acquirer that the format cannot hold.
    """
    if log_format < NONCE_FORMAT:  # an earlier release would refuse a retry as a reused key
        commands = tuple(map(_without_nonce, commands))
    if log_format >= ACQUIRER_FORMAT:
        return _encoder.encode(Batch(log_format, stamp_ms, commands, reference_offset))
    if any(command.acquirer or command.result for command in commands):
        raise ValueError(f"log format {log_format} has no acquirers")
    earlier = [msgspec.structs.astuple(command)[:-2] for command in commands]
    if log_format >= OFFSET_FORMAT:
        return _encoder.encode((log_format, stamp_ms, earlier, reference_offset))
    if reference_offset:
        raise ValueError(f"log format {log_format} has no reference offset")
    return _encoder.encode((log_format, stamp_ms, earlier))


def _without_nonce(command: Command) -> Command:
    """Return a command whose fingerprint covers only its content."""
    if len(command.fingerprint) <= DIGEST_BYTES:
        return command
    return msgspec.structs.replace(command, fingerprint=command.fingerprint[:DIGEST_BYTES])


def decode_batch(payload: bytes) -> Batch:
    """Decode a log entry's payload into a batch of commands.

    Raises `PayloadError` on unknown formats and other bytes.
    """
    try:
        batch = _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
        raise PayloadError(f"log payload cannot be read: {problem}") from problem
    if batch.log_format not in LOG_FORMATS:
        raise PayloadError(
            f"log payload has format {batch.log_format}, this node reads up to {newest_format()}: "
            "upgrade it"
        )
    if batch.reference_offset and batch.log_format < OFFSET_FORMAT:
        raise PayloadError(f"log payload of format {batch.log_format} has a reference offset")
    return batch
