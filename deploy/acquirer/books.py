"""The test acquirer's decisions and its record of them. No I/O, and no code from the ledger."""

from collections.abc import Callable
from typing import Final

import msgspec

from node.acquirers.messages import (
    MESSAGE_TYPE,
    NETWORK_KINDS,
    ONLINE_KINDS,
    Kind,
    Request,
    Response,
)

APPROVED: Final = "00"
DO_NOT_HONOUR: Final = "05"
ALREADY_UNDONE: Final = "12"
NO_SUCH_PAYMENT: Final = "25"
NOT_PERMITTED: Final = "57"
CUTOVER: Final = "90"
ISSUER_UNAVAILABLE: Final = "91"
RRN_REUSED: Final = "94"

UNDOING_KINDS: Final = frozenset({Kind.VOID, Kind.REVERSAL})
"""The requests that undo everything booked so far for the payment in `original_rrn`."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """One decision in the books. It moved money only if `response_code` is "00".

    `amount` is in yen. `original_rrn` is empty for an authorisation or a sale.
    """

    rrn: str
    original_rrn: str
    type: Kind
    amount: int
    response_code: str
    approval_code: str
    merchant: str
    terminal: str
    business_date: int
    processed_at_ms: int


class Books:
    """Decides requests, and appends each decision to `entries`. Settings may change at any time.

    Advices and reversals always take effect once. With `detects_duplicates`, so do payments. With
    `remembers_reversals`, a payment that arrives after its reversal is declined. `random` returns
    a number from 0 up to 1, and chooses the share `decline_rate` of payments that are declined.

    While `is_in_cutover`, every request gets code 90. Of the advices and reversals that have not
    taken effect, the share `defer_rate` gets code 91, and the share `reject_rate` code 57. Only a
    rejection is entered in the books, and any of these is decided anew if it arrives again.
    """

    def __init__(
        self,
        detects_duplicates: bool = True,
        remembers_reversals: bool = True,
        decline_rate: float = 0.0,
        random: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.detects_duplicates = detects_duplicates
        self.remembers_reversals = remembers_reversals
        self.decline_rate = decline_rate
        self.is_in_cutover = False
        self.defer_rate = 0.0
        self.reject_rate = 0.0
        self.entries: list[Entry] = []
        """The decisions in order. An owner that has stored them elsewhere may clear this list."""
        self._random = random
        self._first_entries: dict[tuple[str, str], Entry] = {}  # by message type and RRN
        self._charged: set[str] = set()  # the RRNs of approved payments that are not undone
        self._undone: set[str] = set()
        self._approvals = 0

    def handle(self, request: Request, now_ms: int) -> Response:
        """Decide a request at Unix time `now_ms`, and return its response."""
        kind, rrn = request.kind, request.rrn
        message_type = MESSAGE_TYPE[kind]
        if kind in NETWORK_KINDS:
            return Response(message_type, rrn, APPROVED)
        first = self._first_entries.get((message_type, rrn))
        is_new_advice = first is None and kind not in ONLINE_KINDS
        if self.is_in_cutover or (is_new_advice and self._draw(self.defer_rate)):
            code = CUTOVER if self.is_in_cutover else ISSUER_UNAVAILABLE
            return Response(message_type, rrn, code, request.amount_minor)
        if is_new_advice and self._draw(self.reject_rate):
            code = NOT_PERMITTED
        elif first is None or (kind in ONLINE_KINDS and not self.detects_duplicates):
            code = self._decide(request)
        elif (first.terminal, first.amount) != (request.terminal, request.amount_minor):
            code = RRN_REUSED
        elif kind in UNDOING_KINDS and self._was_early(first):
            code = APPROVED
        else:
            return _response_for(first)
        if code == NO_SUCH_PAYMENT and kind in UNDOING_KINDS and not self.remembers_reversals:
            return Response(message_type, rrn, code, request.amount_minor)
        is_new_charge = code == APPROVED and kind in ONLINE_KINDS
        entry = Entry(
            rrn=rrn,
            original_rrn=request.original_rrn,
            type=kind,
            amount=request.amount_minor,
            response_code=code,
            approval_code=f"{(self._approvals + 1) % 1_000_000:06d}" if is_new_charge else "",
            merchant=request.merchant,
            terminal=request.terminal,
            business_date=request.business_date,
            processed_at_ms=now_ms,
        )
        self.entries.append(entry)
        self.apply(entry)
        return _response_for(entry)

    def _draw(self, share: float) -> bool:
        """Return True with probability `share`."""
        return share > 0 and self._random() < share

    def _was_early(self, reversal: Entry) -> bool:
        """Whether a reversal found nothing to undo, and its payment has been charged since."""
        return reversal.response_code == NO_SUCH_PAYMENT and reversal.original_rrn in self._charged

    def _decide(self, request: Request) -> str:
        """Return the response code of a request that does not count as a duplicate."""
        if request.kind in ONLINE_KINDS:
            if self.remembers_reversals and request.rrn in self._undone:
                return ALREADY_UNDONE
            return DO_NOT_HONOUR if self._draw(self.decline_rate) else APPROVED
        if request.original_rrn in self._charged:
            return APPROVED
        return ALREADY_UNDONE if request.original_rrn in self._undone else NO_SUCH_PAYMENT

    def apply(self, entry: Entry) -> None:
        """Update the state with a decision: a new one, or a stored one after a restart."""
        if entry.response_code in (RRN_REUSED, NOT_PERMITTED):
            return
        identity = (MESSAGE_TYPE[entry.type], entry.rrn)
        if entry.type in ONLINE_KINDS:
            self._first_entries.setdefault(identity, entry)
            if entry.response_code == APPROVED:
                self._charged.add(entry.rrn)
                self._approvals += 1
            return
        self._first_entries[identity] = entry
        if entry.type in UNDOING_KINDS:
            self._charged.discard(entry.original_rrn)
            self._undone.add(entry.original_rrn)


def _response_for(entry: Entry) -> Response:
    """Build the response that reports a decision."""
    return Response(
        MESSAGE_TYPE[entry.type], entry.rrn, entry.response_code, entry.amount, entry.approval_code
    )
