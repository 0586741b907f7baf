"""Checks that a user's own system refunds no more than the terminal said."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.charges import Kind
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_charges import find_wrong

COUNTS: Final = Harm.DUPLICATE_REFUND
QUESTION: Final = (
    "Is each refund paid at most once, and only if it was approved?",
    "返品は承認された場合に限り、1 回だけ返金されたか",
)
HOW: Final = (
    "The bookings that the system lists for a refund must not give back more than is due.",
    "返品の計上額が、端末の通知より多いものがないことを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether a user's own system was sent refunds."""
    return evidence.charges is not None and Kind.REFUND in evidence.charges.listing.kinds


def check(evidence: Evidence) -> CheckResult:
    """Compare each refund's bookings with what is due."""
    return CheckResult(
        *find_wrong(evidence.history, evidence.listed_charges(), {Kind.REFUND}, is_short=False)
    )
