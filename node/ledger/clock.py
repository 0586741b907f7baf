"""Corrections of the ledger's time: the only log entries at which timestamps may go back (C3).

A correction is a control entry that is stamped with the corrected time. The ledger's time therefore
remains the timestamp of its newest entry, which restarts, snapshots and backups already keep.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from node.ledger.commands import Command, PayloadError, Receipt, control_command, decode_batch

CORRECTION_PREFIX: Final = "time."


def correction_command(to_ms: int) -> Command:
    """Build the command that sets the ledger's time to a Unix time."""
    return control_command(f"{CORRECTION_PREFIX}{to_ms}", "")


def corrected_time(batch: Sequence[Command] | Sequence[Receipt]) -> int | None:
    """Return the time that a batch sets, or None if it is not a correction."""
    if len(batch) != 1 or not batch[0].key.startswith(CORRECTION_PREFIX):
        return None
    rest = batch[0].key.removeprefix(CORRECTION_PREFIX)
    return int(rest) if rest.isdecimal() else None  # a terminal can be called "time"


def corrected_time_in(payload: bytes) -> int | None:
    """Return the time that a log entry sets, or None. Most entries are not even decoded."""
    if CORRECTION_PREFIX.encode() in payload:
        with suppress(PayloadError):  # the backup also stores entries of a later release
            return corrected_time(decode_batch(payload).commands)
    return None


def entry_stamp(receipts: Iterable[Receipt]) -> int:
    """Return the timestamp of the entry with these receipts, or 0 if it executed nothing.

    A replay's receipt has the time of what it repeats.
    """
    return max((each.settled_at_ms for each in receipts if not each.replayed), default=0)
