"""Checks that a user's own system charges no customer less than the terminal said."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.charges import CHARGING
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_charges import find_wrong

COUNTS: Final = Harm.LOST
QUESTION: Final = (
    "Does the system charge every payment that it approved?",
    "承認した決済は、すべて計上されているか",
)
HOW: Final = (
    "The bookings that the system lists for a payment must not add up to less than is due.",
    "システムが一覧に返した計上額の合計が、端末の通知より少ない決済がないことを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether the run was on a user's own system."""
    return evidence.charges is not None


def check(evidence: Evidence) -> CheckResult:
    """Compare each payment's net charge with what is due."""
    charges = evidence.listed_charges()
    return CheckResult(*find_wrong(evidence.history, charges, CHARGING, is_short=True))
