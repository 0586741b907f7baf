"""Says what became of the refunds and captures of earlier payments after a planned operation."""

from collections.abc import Iterable
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.evidence.charges import Kind
from loadtest.evidence.operations import OperationResult

FOLLOW_UP_NAMES: Final = {
    Kind.REFUND: BilingualText("refunds", "返品"),
    Kind.CAPTURE: BilingualText("captures", "売上確定"),
}


def describe_declines(operations: Iterable[OperationResult]) -> list[BilingualText]:
    """Return a clause for each kind of follow-up that an operation has made fail."""
    clauses = []
    for operation in operations:
        for result in operation.earlier_payments or ():
            if not result.has_failed:
                continue
            name, sent = FOLLOW_UP_NAMES[result.kind], result.approved + result.declined
            en = f"after {operation.name}, the system declined {result.declined:,} of {sent:,} "
            en += f"{name.en} of earlier payments"
            ja = f"作業 {operation.name} の後、それ以前の決済の{name.ja} {sent:,} 件中 "
            ja += f"{result.declined:,} 件が拒否されました"
            if others := result.others_approved + result.others_declined:
                en += f", and {result.others_declined:,} of {others:,} other {name.en}"
                ja += f"（その他の{name.ja}の拒否は {others:,} 件中 {result.others_declined:,} 件）"
            clauses.append(BilingualText(en, ja))
    return clauses
