"""A node that approves sales of `LOST_YEN` without storing them. Run it like `python -m node`."""

import asyncio
import sys

from node.__main__ import main
from node.embedded.replicated_ledger import ReplicatedLedger
from node.ledger.commands import Outcome, Receipt, State

LOST_YEN = 77_777
_submit = ReplicatedLedger.submit


def submit(ledger, command):
    if command.amount_minor != LOST_YEN:
        return _submit(ledger, command)
    approval = asyncio.get_running_loop().create_future()
    approval.set_result(
        Receipt(
            key=command.key,
            fingerprint=command.fingerprint,
            outcome=int(Outcome.APPROVED),
            response_code="00",
            rrn="999999999000",
            approval_code="LOST00",
            state=int(State.CAPTURED),
            balance_minor=None,
            settled_at_ms=1,
            index=1,
            reason="",
        )
    )
    return approval


if __name__ == "__main__":
    ReplicatedLedger.submit = submit
    sys.exit(main())
