"""Runs the ledger rules on one transaction's commands and reads. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from node.ledger.admission import Answer, Refusal, admit, offered_only, supported_only
from node.ledger.apply import apply_payload
from node.ledger.commands import Batch, Command, Receipt, Type, encode_batch, newest_format
from node.ledger.contracts import RegistryView, contracted_only
from node.ledger.registry import keys_for
from node.ledger.tables import LedgerStorage, Table, WorkingSet
from node.ledger.windows import stored, within_hours
from node.postgres.rows import Footprint, TransactionRows

Read = Callable[[LedgerStorage, int], object]
"""A function of the ledger and the timestamp. It runs several times, so it must be pure."""


@dataclass(frozen=True, slots=True)
class Work:
    """One transaction's commands and reads, at a `site` that offers `services` (empty: all)."""

    commands: Sequence[Command] = ()
    reads: Sequence[Read] = ()
    site: str = ""
    services: Sequence[str] = ()

    def footprint(self) -> Footprint:
        """Predict the ledger rows that this batch needs, by a dry run on an empty ledger."""
        control = [each for each in self.commands if each.type == Type.ORDER]
        footprint = Footprint(exclusive=bool(control))
        empty = TransactionRows(footprint)
        stored(empty)
        empty.get(Table.REGISTRY, keys_for(control))
        WorkingSet(empty, Batch(newest_format(), 0, tuple(self.commands)), 0)
        self._touch_reads(empty, 0)
        return footprint

    def run(
        self,
        rows: LedgerStorage,
        registry: RegistryView,
        index: int,
        stamp_ms: int,
        log_format: int,
    ) -> list[Receipt | Refusal]:
        """Check and apply a batch's commands, and return a receipt or refusal for each."""
        answers = self._defer_dependent(self._admit(rows, registry, stamp_ms, log_format))
        pairs = zip(self.commands, answers, strict=True)
        admitted = tuple(command for command, answer in pairs if answer is None)
        payload = encode_batch(stamp_ms, admitted, log_format) if admitted else b""
        receipts = iter(apply_payload(rows, index, payload))
        self._touch_reads(rows, stamp_ms)
        return [answer or next(receipts) for answer in answers]

    def _admit(
        self, rows: LedgerStorage, registry: RegistryView, stamp_ms: int, log_format: int
    ) -> list[Answer]:
        """Run the admission checks: log format, contracts, offered services and windows."""
        supported = supported_only(lambda: log_format, partial(admit, rows))
        offered = offered_only(
            self.site, self.services, contracted_only(lambda: registry, supported)
        )
        admit_at = within_hours(partial(stored, rows), offered, registry.contracts)
        return admit_at(self.commands, stamp_ms)

    def _defer_dependent(self, answers: list[Answer]) -> list[Answer]:
        """Defer to apply any refusal that another command in the batch may invalidate (C5)."""
        doubtful = [
            position
            for position, answer in enumerate(answers)
            if isinstance(answer, Refusal) and answer.may_change
        ]
        if doubtful:
            uses = Counter(key for each in self.commands for key in (each.key, each.original_key))
            for position in doubtful:
                if uses[self.commands[position].original_key] > 1:
                    answers[position] = None
        return answers

    def _touch_reads(self, rows: LedgerStorage, stamp_ms: int) -> None:
        """Run the queued reads once, so that the transaction learns which rows to fetch.

        Callers repeat their read after the commit.
        """
        for read in self.reads:
            with suppress(Exception):  # raised again there, so that it fails only that caller
                read(rows, stamp_ms)
