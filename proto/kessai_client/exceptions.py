"""The client's exceptions. Only `OutcomeUnknownError` means that money may have moved."""

lazy from kessai_client.results import Receipt


class KessaiError(Exception):
    """Base class of the client's exceptions."""

    def __str__(self) -> str:
        return str(self.args[0]) if self.args else ""  # the other arguments are kept for pickle


class RejectedError(KessaiError):
    """The request definitely moved no money. `reason` is a stable code, such as KEY_REUSED."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class InvalidRequestError(RejectedError, ValueError):
    """The request has an invalid field, which the message names."""

    def __init__(self, message: str, reason: str = "BAD_INPUT") -> None:
        super().__init__(message, reason)


class DeclinedError(RejectedError):
    """The ledger recorded a decline; `receipt.response_code` says why."""

    def __init__(self, message: str, receipt: Receipt, reason: str = "DECLINED") -> None:
        super().__init__(message, reason)
        self.args = (message, receipt)
        self.receipt = receipt


class TotalsMismatchError(DeclinedError):
    """A daily close expected other totals than `receipt.totals`. Nothing was reset."""


class OutcomeUnknownError(KessaiError):
    """The request may have been settled. Resume or reverse `key`; do not submit it again."""

    def __init__(self, message: str, key: str) -> None:
        super().__init__(message, key)
        self.key = key


class ArchivedError(OutcomeUnknownError):
    """Only the cluster's archive can tell the outcome, so no retry or reversal can help.

    `horizon` is the first business date that is not archived, as YYYYMMDD.
    """

    def __init__(self, message: str, key: str, horizon: int) -> None:
        super().__init__(message, key)
        self.args = (message, key, horizon)
        self.horizon = horizon


class UnavailableError(KessaiError):
    """A read or the first connection timed out. No payment was sent."""


class JournalError(KessaiError):
    """The journal cannot be read or written, or has no free STAN. No payment was sent."""


class ConfigurationError(KessaiError, ValueError):
    """The client has an invalid address, certificate, ID or retry policy, or is closed."""
