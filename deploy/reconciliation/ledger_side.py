"""Selects the ledger's side of a reconciliation from an export (node/storage/export.py)."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from deploy.inputs.values import INT64_MAX, InputError
from deploy.reconciliation.accounts import Tally
from deploy.reconciliation.model import (
    APPROVED,
    MESSAGE_TYPES,
    PAYMENT_TYPES,
    Period,
    date_in_japan,
)
from deploy.reconciliation.references import read_as_number
from kessai_wire.keys import business_date_of
from kessai_wire.services import ACQUIRED_SERVICES
from kessai_wire.values import State, Type
from node.acquirers.policy import Router
from node.ledger.commands import NO_ACQUIRER

_TYPE_NAMES: Final = {int(Type[name]): name for name in MESSAGE_TYPES}
_EXPIRED: Final = int(State.EXPIRED)
_KINDS: Final = frozenset({"record", "outbox", "decision"})


class _ExportLine(msgspec.Struct, gc=False):
    """The fields that a comparison needs from a line of an export."""

    kind: str
    node: str = ""
    index: int = 0
    acquirer: str = ""
    key: str = ""
    rrn: str = ""
    service: int = 0
    brand: str = ""
    type: int = 0
    amount_minor: int = 0
    response_code: str = ""
    merchant: str = ""
    terminal: str = ""
    original_key: str = ""
    original_rrn: str = ""
    settled_at_ms: int = 0
    stamp_ms: int | None = None
    state: int = 0
    held_code: str = ""
    action: str = ""
    decided_at_ms: int = 0
    date: int = 0
    start_ms: int = 0


class LedgerSide:
    """The card records and messages of an export. The attributes are complete after `convert`.

    `read` counts every card record of the period. Those that cannot be in the file are not
    converted: `other_merchants` counts them, and `without_effect` by acquirer.
    """

    def __init__(self, period: Period, router: Router) -> None:
        self._period, self._router = period, router
        self._merchants = frozenset(period.merchants)
        self.node, self.index = "", 0
        self.horizon = 0
        self.read, self.other_merchants = Tally(), Tally()
        self.without_effect: defaultdict[str, Tally] = defaultdict(Tally)
        self.unknown_merchants = set(period.merchants)

    def convert(self, export: Iterable[str]) -> Iterator[tuple[object, ...]]:
        """Yield the fields of each `LedgerRow`, followed by the other columns of `ledger`.

        Raises `InputError` if records of the period may have been archived.
        """
        for line in map(msgspec.json.Decoder(_ExportLine).decode, export):
            if line.kind == "meta":
                self.node, self.index = line.node, line.index
            elif line.kind == "horizon" and line.date:
                self._note_horizon(line.date, line.start_ms)
            is_card = line.acquirer or line.service in ACQUIRED_SERVICES
            if line.kind not in _KINDS or not is_card or line.type not in _TYPE_NAMES:
                continue
            if line.kind == "decision" and line.action != "dismiss":
                continue
            if row := self._convert_line(line):
                yield row

    def _note_horizon(self, date: int, start_ms: int) -> None:
        """Keep the horizon. A deleted record has an earlier date, and an earlier time (A4)."""
        self.horizon = date
        if self._period.overlaps(0, date - 1, 0, start_ms - 1):
            raise InputError(
                f"cannot tell whether the file agrees: business dates before {date} are archived, "
                "and its period begins earlier. To compare the rest, pass --date or --since"
            )

    def _convert_line(self, line: _ExportLine) -> tuple[object, ...] | None:
        """Convert a record or message unless it cannot be in the file; count those of the period.

        A dismissed message belongs to every period from its own to that of its dismissal.
        """
        day, at_ms = business_date_of(line.key), line.stamp_ms or line.settled_at_ms
        last_day, last_ms = day, at_ms
        if is_dismissed := line.kind == "decision":
            last_ms = max(at_ms, line.decided_at_ms)
            last_day = max(day, date_in_japan(last_ms))
        is_in_period = self._period.overlaps(day, last_day, at_ms, last_ms)
        has_merchant = not self._merchants or line.merchant in self._merchants
        self.unknown_merchants.discard(line.merchant)
        if is_in_period and line.kind == "record":
            self.read.add_record(line.amount_minor)
            if not has_merchant:
                self.other_merchants.add_record(line.amount_minor)
        is_covered = is_due = is_in_period and has_merchant
        if line.held_code and has_merchant and not (is_covered or is_dismissed):
            is_due = self._period.overlaps(day, INT64_MAX, at_ms, INT64_MAX)  # still held
        is_due = is_due or (has_merchant and self._period.is_late(day, at_ms))
        kind = _TYPE_NAMES[line.type]
        is_payment = kind in PAYMENT_TYPES
        asked = "" if line.acquirer == NO_ACQUIRER else line.acquirer
        acquirer = asked or self._router.route(line.service, line.brand)
        # A follow-up that changed nothing is not sent.
        has_effect = line.response_code == APPROVED and (is_payment or line.amount_minor)
        if line.kind == "record" and not has_effect and not (is_payment and asked):
            if is_covered:
                self.without_effect[acquirer].add_record(line.amount_minor)
            return None
        is_expired = line.state == _EXPIRED
        is_unsent = not asked
        payment = line.rrn if is_payment else line.original_rrn or None
        return (
            line.rrn,
            kind,
            line.amount_minor,
            line.response_code,
            line.merchant,
            line.terminal,
            day,
            line.key,
            is_covered,
            line.held_code,
            is_expired,
            at_ms,
            is_unsent,
            is_dismissed,
            is_due,
            acquirer,
            payment,
            line.original_key,
            read_as_number(line.rrn),
        )
