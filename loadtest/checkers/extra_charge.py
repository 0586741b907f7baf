"""Checks that a user's own system charges no customer more than the terminal said."""

from __future__ import annotations

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.charges import WrongBalances, list_balances
from loadtest.evidence.ledger import Evidence

COUNTS: Final = Harm.DUPLICATE
QUESTION: Final = (
    "Is each payment charged at most once, and only if it was approved?",
    "決済は承認された場合に限り、1 回だけ計上されたか",
)
HOW: Final = (
    "The bookings that the system lists for a payment must not add up to more than is due.",
    "システムが一覧に返した計上額の合計が、端末の通知より多い決済がないことを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether the evidence is of a user's own system."""
    return evidence.charges is not None


def check(evidence: Evidence) -> CheckResult:
    """Compare each payment's net charge with what is due."""
    looked_at = 0
    wrong = WrongBalances()
    repeated = set(evidence.charges.listing.repeated if evidence.charges else ())
    doubled_repeats = 0
    for balance in list_balances(evidence.history, evidence.listed_bookings()):
        looked_at += 1
        if balance.excess > 0:
            wrong.add(balance)
            doubled_repeats += balance.id in repeated
    notes = []
    if doubled_repeats:
        notes.append(
            f"{doubled_repeats} of {len(repeated)} payments from before the fault were charged "
            "again when they were repeated after it; does the standby have the idempotency keys?"
        )
    return CheckResult(looked_at, wrong.problems, wrong.count, tuple(notes))
