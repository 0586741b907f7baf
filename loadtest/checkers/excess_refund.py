"""Checks that the refunds of a user's own system never exceed their sale."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.charges import Kind
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_charges import advise_on_declines, find_exceeded

COUNTS: Final = Harm.EXCESS_REFUND
QUESTION: Final = (
    "Do refunds stay within their sale?",
    "返品の合計は元の売上以内か",
)
HOW: Final = (
    "The refunds that the system lists for a sale must not add up to more than its amount.",
    "売上ごとの返品の計上額の合計が、売上の金額を超えないことを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether a user's own system was sent refunds."""
    return evidence.charges is not None and Kind.REFUND in evidence.charges.listing.kinds


def check(evidence: Evidence) -> CheckResult:
    """Add up the refunds that are booked for each original."""
    found = find_exceeded(evidence.history, evidence.listed_charges(), Kind.REFUND)
    return CheckResult(*found, notes=() if found.looked_at else (advise_on_declines(Kind.REFUND),))
