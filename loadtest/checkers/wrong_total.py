"""Checks that each total of a user's own system moves by the run's net charges."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_balances import find_wrong_totals

COUNTS: Final = Harm.WRONG_TOTAL
QUESTION: Final = (
    "Has each total moved by the net charges?",
    "各合計は計上額の純計だけ増減したか",
)
HOW: Final = (
    "The totals that the system reports before and after the run are compared with the bookings "
    "that it lists.",
    "実行の前後にシステムが返した合計の差を、一覧の計上額と照合します。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether the run read the totals of a user's own system before its load."""
    return evidence.charges is not None and bool(evidence.charges.opening.totals)


def check(evidence: Evidence) -> CheckResult:
    """Compare the totals at each list of charges."""
    found = find_wrong_totals(evidence.history, evidence.listed_charges())
    note = "Kessai cannot tell whether somebody else has paid into the same account during the run"
    return CheckResult(*found, notes=(note,) if found.affected else ())
