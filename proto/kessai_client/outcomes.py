"""Turns the result of a call into a receipt or an exception."""

from __future__ import annotations

from typing import Final

from kessai_client import exceptions
from kessai_client.call import RecordedCall
from kessai_client.records import Result, ResultRecord
from kessai_client.results import Receipt

CONCLUSIVE: Final = frozenset({"INVALID_ARGUMENT", "ALREADY_EXISTS", "NOT_FOUND"})
"""Refusals that apply to earlier attempts too. Access errors and service windows do not, and
neither does a refusal that depends on an original whose state may change."""


def unknown(call: RecordedCall) -> exceptions.OutcomeUnknownError:
    """Build the `OutcomeUnknownError` to raise for a request that may still settle."""
    key = call.request.key
    return exceptions.OutcomeUnknownError(
        f"the outcome of {key} is unknown ({call.last_error})", key
    )


def rejection(record: ResultRecord, reason: str = "") -> exceptions.RejectedError:
    """Build the `RejectedError` to raise for a request that the cluster definitely refused."""
    if record.code == "INVALID_ARGUMENT":
        return exceptions.InvalidRequestError(record.detail, reason or record.code)
    default = "KEY_REUSED" if record.code == "ALREADY_EXISTS" else record.code
    return exceptions.RejectedError(record.detail, reason or default)


def require_approval(receipt: Receipt, result: Result) -> Receipt:
    """Return the receipt, or raise `DeclinedError` if it is not an approval."""
    if result is Result.MISMATCH:
        raise exceptions.TotalsMismatchError(f"{receipt.key}: totals differ", receipt, "MISMATCH")
    if result is Result.DECLINED:
        raise exceptions.DeclinedError(
            f"{receipt.key} was declined ({receipt.response_code}): {receipt.reason}", receipt
        )
    return receipt
