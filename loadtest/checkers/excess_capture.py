"""Checks that the captures of a user's own system never exceed their authorisation."""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.charges import Kind
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.wrong_charges import advise_on_declines, find_exceeded

COUNTS: Final = Harm.EXCESS_CAPTURE
QUESTION: Final = (
    "Do captures stay within their authorisation?",
    "売上確定の合計は元のオーソリ以内か",
)
HOW: Final = (
    "The captures that the system lists must not add up to more than was authorised.",
    "オーソリごとの売上確定の計上額の合計が、オーソリの金額を超えないことを確かめます。",
)


def applies_to(evidence: Evidence) -> bool:
    """Whether a user's own system was sent captures."""
    return evidence.charges is not None and Kind.CAPTURE in evidence.charges.listing.kinds


def check(evidence: Evidence) -> CheckResult:
    """Add up the captures that are booked for each original."""
    found = find_exceeded(evidence.history, evidence.listed_charges(), Kind.CAPTURE)
    return CheckResult(*found, notes=() if found.looked_at else (advise_on_declines(Kind.CAPTURE),))
