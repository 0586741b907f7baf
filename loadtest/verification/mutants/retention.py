"""Mutants that break the rules for deleting old records."""

from collections import Counter
from typing import Final

from loadtest.verification.mutants.mutant import mutant
from node.ledger import admission, apply, retention
from node.ledger.commands import Command, Receipt, Type
from node.ledger.horizon import Horizon, needs_archive, read_horizon
from node.ledger.retention_plan import plan
from node.ledger.tables import LedgerStorage, MemoryStorage

_apply_order: Final = retention.apply_order


@mutant("A2", "needs_archive", admission, apply, retention=True)
def executed_below_horizon(
    horizon: Horizon, command: Command, has_original: bool, *log_format: int
) -> bool:
    """Mutant: a payment whose key is before the horizon and has no record is executed."""
    return bool(command.original_key) and needs_archive(horizon, command, has_original, *log_format)


@mutant("A2", "needs_archive", admission, apply, retention=True)
def archived_payment_reversed(
    horizon: Horizon, command: Command, has_original: bool, *log_format: int
) -> bool:
    """Mutant: the reversal of an archived payment is approved, as if nothing had been charged."""
    return needs_archive(
        horizon, command, has_original or command.type == Type.REVERSAL, *log_format
    )


@mutant("A3", "apply_order", retention, retention=True)
def deleted_before_archiving(
    storage: LedgerStorage, command: Command, index: int, stamp_ms: int, log_format: int
) -> Receipt:
    """Mutant: raising the horizon deletes the old records at once, before they are archived."""
    receipt = _apply_order(storage, command, index, stamp_ms, log_format)
    for step in plan(MemoryStorage(storage), read_horizon(storage), stamp_ms, Counter()):
        retention.Removal(storage, step.groups, read_horizon(storage), stamp_ms).run()
    return receipt
