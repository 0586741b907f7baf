"""Checks that a user's own system pays every refund that it approved."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.charges import Kind
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_charges import advise_on_declines, find_wrong

COUNTS: Final = Harm.LOST_REFUND
QUESTION: Final = (
    "Does the system pay every refund that it approved?",
    "承認した返品は、すべて返金されているか",
)
HOW: Final = (
    "The bookings that the system lists for a refund must not give back less than is due.",
    "返品の計上額が、端末の通知より少ないものがないことを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether a user's own system was sent refunds."""
    return evidence.charges is not None and Kind.REFUND in evidence.charges.listing.kinds


def check(evidence: Evidence) -> CheckResult:
    """Compare each refund's bookings with what is due."""
    found = find_wrong(evidence.history, evidence.listed_charges(), {Kind.REFUND}, is_short=True)
    return CheckResult(*found, notes=() if found.looked_at else (advise_on_declines(Kind.REFUND),))
