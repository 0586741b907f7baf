"""Checks how a user's own system answers a payment that it has charged already.

A repeat stands for a retry whose first reply was lost, so its answer is all that a customer would
hear. This rule is the same in every kind of run.
"""

from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.evidence.ledger import ChargesNotListed, Evidence

COUNTS: Final = Harm.DECLINED_REPEAT
QUESTION: Final = (
    "Is a charged payment approved when it is sent again?",
    "計上済みの決済は、再送されても承認されるか",
)
HOW: Final = (
    "A repeat of a charged payment must not be declined, and must get an answer in the end.",
    "計上済みの決済の再送が拒否されず、最終的に応答されることを確かめます。",
)

_SHOWN_PAYMENTS: Final = 100


def applies_to(evidence: Evidence) -> bool:
    """Whether a user's own system did not approve a repeat. A result's claims count the others."""
    listing = evidence.charges.listing if evidence.charges else None
    return listing is not None and bool(listing.declined or listing.unanswered)


def check(evidence: Evidence) -> CheckResult:
    """Fail on a decline. Without any, the repeats that got no answer leave no result."""
    listing = evidence.listed_charges().listing
    advice = 'an answer that means "already paid", such as HTTP 409, must return Outcome.APPROVED'
    if not listing.declined:
        raise ChargesNotListed(
            f"{len(listing.unanswered):,} of the repeats got no answer "
            f"within recover_s, so a real terminal would still be retrying; {advice}"
        )
    problems = tuple(
        f"{id_}: charged, but declined when it was sent again"
        for id_ in listing.declined[:_SHOWN_PAYMENTS]
    )
    note = f"a customer whose reply was lost would be charged, and told otherwise; {advice}"
    repeats = len(listing.repeated.keys() | listing.declined)
    return CheckResult(repeats, problems, len(listing.declined), (note,))
