"""Runs the ledger rules on one transaction's commands and reads. No I/O."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from node.ledger.admission import Answer, Refusal, RefusalKind, admit
from node.ledger.apply import apply_payload
from node.ledger.commands import Batch, Command, Receipt, Type, encode_batch, newest_format
from node.ledger.contracts import RegistryView
from node.ledger.horizon import read_horizon
from node.ledger.prechecks import build_admission
from node.ledger.registry import keys_for
from node.ledger.retention import read_order_rows
from node.ledger.tables import LedgerStorage, Table
from node.ledger.windows import read_schedule
from node.ledger.working_set import WorkingSet
from node.postgres.rows import Footprint, TransactionRows

Read = Callable[[LedgerStorage, int], object]
"""A function of the ledger and the timestamp. It runs several times, so it must be pure."""

_MAY_NOT_DELETE: Final = Refusal(
    RefusalKind.NOT_ALLOWED,
    "",
    "retention needs GRANT DELETE ON kessai.payments, kessai.ledger for the nodes' role",
)


@dataclass(frozen=True, slots=True)
class Work:
    """One transaction's commands and reads, at a `site` that offers `services` (empty: all)."""

    commands: Sequence[Command] = ()
    reads: Sequence[Read] = ()
    site: str = ""
    services: Sequence[str] = ()

    @property
    def archive_orders(self) -> list[Command]:
        """The ARCHIVE commands."""
        return [each for each in self.commands if each.type == Type.ARCHIVE]

    def predict_footprint(self) -> Footprint:
        """Return the row keys and lock mode that this batch will probably need.

        They are found by a dry run on an empty ledger.
        """
        control = [each for each in self.commands if each.type == Type.ORDER]
        footprint = Footprint(exclusive=bool(control))
        empty = TransactionRows(footprint)
        read_schedule(empty)
        read_horizon(empty)
        empty.get(Table.REGISTRY, keys_for(control))
        WorkingSet(empty, Batch(newest_format(), 0, tuple(self.commands)), 0)
        for order in self.archive_orders:
            read_order_rows(empty, order)
        self._dry_run_reads(empty, 0)
        return footprint

    def run(
        self,
        rows: LedgerStorage,
        registry: RegistryView,
        index: int,
        stamp_ms: int,
        log_format: int,
        *,
        may_delete: bool = True,
    ) -> list[Receipt | Refusal]:
        """Check and apply a batch's commands, and return a receipt or refusal for each."""
        answers = self._defer_dependent_refusals(self._admit(rows, registry, stamp_ms, log_format))
        if not may_delete:  # the server's error would fail the whole batch
            for position, command in enumerate(self.commands):
                if command.type == Type.ARCHIVE:
                    answers[position] = _MAY_NOT_DELETE
        pairs = zip(self.commands, answers, strict=True)
        admitted = tuple(command for command, answer in pairs if answer is None)
        payload = encode_batch(stamp_ms, admitted, log_format) if admitted else b""
        receipts = iter(apply_payload(rows, index, payload))
        self._dry_run_reads(rows, stamp_ms)
        return [answer or next(receipts) for answer in answers]

    def _admit(
        self, rows: LedgerStorage, registry: RegistryView, stamp_ms: int, log_format: int
    ) -> list[Answer]:
        """Pre-check commands against log format, contracts, offered services and maintenance."""
        admit_at = build_admission(
            partial(admit, rows),
            log_format=lambda: log_format,
            registry=lambda: registry,
            windows=partial(read_schedule, rows),
            site=self.site,
            services=self.services,
        )
        return admit_at(self.commands, stamp_ms)

    def _defer_dependent_refusals(self, answers: list[Answer]) -> list[Answer]:
        """Clear each refusal that another command of this batch on the same payment could lift.

        Returns `answers`, changed in place (C5).
        """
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

    def _dry_run_reads(self, rows: LedgerStorage, stamp_ms: int) -> None:
        """Run the queued reads and discard their results, to learn which rows they need.

        Callers repeat their read after the commit.
        """
        for read in self.reads:
            with suppress(Exception):  # raised again there, so that it fails only that caller
                read(rows, stamp_ms)
