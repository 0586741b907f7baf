"""Points awarded after the purchase, against its receipt (ポイント後日付与).

Such an EARN has its own idempotency key, and names the receipt's key in `original_key`. An ordinary
EARN is its own receipt. A receipt need not be in the ledger: during an outage the customer pays in
cash, and the receipt carries the key of the request that failed.
"""

from typing import Final

from node.ledger.commands import Command, State, Type
from node.ledger.services import DUPLICATE, NO_ACTION, NOT_PERMITTED, ORIGINAL_NOT_FOUND
from node.ledger.working_set import WorkingSet

_TOMBSTONE: Final = 0
_PURCHASES: Final = frozenset({Type.SALE, Type.AUTHORISE, Type.REDEEM, Type.EARN, _TOMBSTONE})


def check_receipt(ledger: WorkingSet, command: Command) -> tuple[str, str] | None:
    """Return a decline code and reason if a purchase receipt cannot earn points, or else None."""
    key = command.original_key or command.key
    if claimed_by := ledger.find_claim(command.merchant, key):
        return _already_awarded(claimed_by)
    purchase = ledger.records.get(key)
    if purchase is None:
        return None
    if purchase.merchant != command.merchant:
        return ORIGINAL_NOT_FOUND, f"no transaction {key} of this merchant"
    if purchase.type not in _PURCHASES or purchase.original_key:
        return NOT_PERMITTED, f"{key} is not the receipt of a purchase"
    if purchase.type == Type.EARN:
        return _already_awarded(key) if purchase.state == State.CAPTURED else None
    # A declined or reversed payment is still a purchase: the customer paid by other means.
    if purchase.state == State.VOIDED or 0 < purchase.captured_minor == purchase.refunded_minor:
        return NO_ACTION, "the purchase was voided or fully refunded"
    return None


def _already_awarded(earn_key: str) -> tuple[str, str]:
    """Return the response code and reason for a receipt whose points were already awarded."""
    return DUPLICATE, f"points for this receipt were already awarded by {earn_key}"
