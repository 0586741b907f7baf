"""Checks that a user's own system charges no account more than it holds."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.accounts import Use
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_balances import find_overdrawn

COUNTS: Final = Harm.OVERDRAFT
QUESTION: Final = ("Is no account overdrawn?", "残高を超えて計上された口座はないか")
HOW: Final = (
    "Of two sales that together exceed a balance, the system must book only one.",
    "合計が残高を超える 2 件の売上のうち、計上されるのが 1 件だけであることを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether the run tried to overspend accounts in a user's own system."""
    accounts = evidence.charges.opening.accounts if evidence.charges else ()
    return any(account.use is Use.OVERSPENDING for account in accounts)


def check(evidence: Evidence) -> CheckResult:
    """Compare each account's net charges with its opening balance."""
    return CheckResult(*find_overdrawn(evidence.history, evidence.listed_charges()))
