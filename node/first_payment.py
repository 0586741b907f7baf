"""Logs the first payment that a node commits after it starts serving: the end of an outage."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kessai_wire.values import Type
from node.command_queue import Pending
from node.ledger.commands import Outcome, Receipt

_NOT_PAYMENTS: Final = (Type.CLOSE, Type.ORDER)


def _is_new_result(receipt: Receipt) -> bool:
    """Whether a receipt is neither a replay nor a step in an exchange with an acquirer."""
    return not receipt.replayed and receipt.outcome < Outcome.PENDING


class FirstPaymentReporter:
    """Writes one `first-payment` line to `log` after each `serving` event, without card data."""

    def __init__(self, log: Callable[[str, str], None]) -> None:
        self._log = log
        self._is_waiting = False

    def observe_event(self, kind: str) -> None:
        """Start waiting for a payment if the node's event says that it has begun serving."""
        self._is_waiting |= kind == "serving"

    def observe_commit(self, batch: Sequence[Pending], answers: Sequence[object]) -> None:
        """Log the first new payment in a committed batch, if one is awaited."""
        if not self._is_waiting:
            return
        for pending, answer in zip(batch, answers, strict=True):
            is_payment = pending.command.type not in _NOT_PAYMENTS
            if is_payment and isinstance(answer, Receipt) and _is_new_result(answer):
                self._is_waiting = False
                detail = f"committed at index {answer.index}, response code {answer.response_code}"
                self._log("first-payment", detail)
                return
