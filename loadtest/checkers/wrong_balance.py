"""Checks that each balance in a user's own system matches the account's charges."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_balances import find_wrong_balances

COUNTS: Final = Harm.WRONG_BALANCE
QUESTION: Final = (
    "Does each balance equal its opening less its net charges?",
    "各口座の残高は、開始残高から計上額を引いた値と一致するか",
)
HOW: Final = (
    "The balance that the system reports is compared with the bookings that it lists. "
    "An open authorisation may reduce a balance.",
    "システムが返した残高を、一覧の計上額と照合します。未確定のオーソリによる減額は許容します。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether the run opened accounts in a user's own system."""
    return evidence.charges is not None and bool(evidence.charges.opening.accounts)


def check(evidence: Evidence) -> CheckResult:
    """Compare the balances at each list of charges."""
    return CheckResult(*find_wrong_balances(evidence.history, evidence.listed_charges()))
