"""Decides whether a request was approved, declined or refused, or is unknown. No I/O.

`decide` is the only place that reads a call's result. The clients turn its `Outcome` into a receipt
or an exception, and the command line turns it into a slip and an exit status.
"""

import dataclasses
from typing import Final

from msgspec.structs import replace

from kessai_client import exceptions, results
from kessai_client.call import RecordedCall
from kessai_client.records import ARCHIVED, Result, ResultRecord
from kessai_client.request import Request
from kessai_client.results import Receipt
from kessai_client.wire import Response
from kessai_wire import settlement_pb2 as pb

CONCLUSIVE: Final = frozenset({"INVALID_ARGUMENT", "ALREADY_EXISTS", "NOT_FOUND"})
"""Refusals that apply to earlier attempts too. Access errors and service windows do not, and
neither does a refusal that depends on an original whose state may change."""

_MAX_CLOCK_SKEW_MS: Final = 10_000.0


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """What is known about a request.

    Attributes:
        record: The result to report, which can differ from that of the last attempt.
        call: The last call that was made for the request. None if the journal alone decided.
        doubt: Why the outcome is unknown.
    """

    request: Request
    record: ResultRecord
    call: RecordedCall | None = None
    doubt: str = ""

    @property
    def result(self) -> Result:
        """The result to report. Only OK is an approval."""
        return self.record.result

    @property
    def response(self) -> Response | None:
        """The cluster's response, unless the request is refused or unknown."""
        if self.call is None or self.result in (Result.REFUSED, Result.UNKNOWN):
            return None
        return self.call.attempt.response

    @property
    def is_replayed(self) -> bool:
        """Whether the cluster repeated its response to an earlier attempt with this key."""
        return self.record.reply is not None and self.record.reply.replayed

    def as_unknown(self, doubt: str) -> Outcome:
        """Return a copy whose result is unknown, for the reason `doubt`."""
        record = replace(self.record, result=Result.UNKNOWN, reply=None)
        return dataclasses.replace(self, record=record, doubt=doubt)

    def as_refused(self, code: str, detail: str) -> Outcome:
        """Return a copy that is refused, although the cluster replayed a response."""
        record = replace(self.record, result=Result.REFUSED, reply=None, code=code, detail=detail)
        return dataclasses.replace(self, record=record)

    def rejection(self) -> exceptions.RejectedError:
        """Build the error of a refused request."""
        code, detail = self.record.code, self.record.detail
        reason = self.call.attempt.reason if self.call else ""
        if code == "INVALID_ARGUMENT":
            return exceptions.InvalidRequestError(detail, reason or code)
        default = "KEY_REUSED" if code == "ALREADY_EXISTS" else code
        return exceptions.RejectedError(detail, reason or default)

    @property
    def is_archived(self) -> bool:
        """Whether the outcome is unknown, and only the cluster's archive can tell it."""
        return self.record.code == ARCHIVED

    def unknown_error(self, key: str, context: str = "") -> exceptions.OutcomeUnknownError:
        """Build the error of an unknown outcome, which the caller resolves under `key`."""
        if self.is_archived and self.call:
            return exceptions.ArchivedError(context + self.doubt, key, self.call.attempt.horizon)
        return exceptions.OutcomeUnknownError(context + self.doubt, key)

    def require_approval(self) -> Receipt:
        """Return an approval's receipt, or raise `RejectedError` or `OutcomeUnknownError`."""
        if self.result is Result.UNKNOWN:
            raise self.unknown_error(self.request.key)
        if self.result is Result.REFUSED:
            raise self.rejection()
        assert isinstance(self.response, pb.SettleReply | pb.CloseReply)
        receipt = results.to_receipt(self.response)
        if self.result is Result.MISMATCH:
            raise exceptions.TotalsMismatchError(
                f"{receipt.key}: totals differ", receipt, "MISMATCH"
            )
        if self.result is Result.DECLINED:
            raise exceptions.DeclinedError(
                f"{receipt.key} was declined ({receipt.response_code}): {receipt.reason}", receipt
            )
        return receipt


def decide(
    call: RecordedCall,
    *,
    sent_before: bool,
    original_may_change: bool,
    new_since_ms: float | None = None,
) -> Outcome:
    """Decide the outcome of a finished call.

    A refusal is final only if no other attempt can have settled the request, or can still settle
    it. A replayed response is refused if it belongs to an older payment with the same key.

    Args:
        call: The call. Its own failed attempts count like earlier calls.
        sent_before: An earlier call with this key may have taken effect.
        original_may_change: An unresolved request could change the state of the payment that this
            one refers to, so a delayed attempt could succeed where this one was refused.
        new_since_ms: The Unix time at which a key that a journal allocated was first sent. None if
            the caller chose the key, because its reuse is then a retry.
    """
    record, key = call.last, call.request.key
    assert record is not None
    outcome = Outcome(call.request, record, call)
    # A read has no key, and its earlier attempts change nothing.
    in_doubt = bool(key) and (sent_before or call.in_doubt)
    if outcome.is_archived:
        return outcome.as_unknown(record.detail)
    is_conclusive = call.attempt.reason == ARCHIVED or (  # an archived original never returns
        record.code in CONCLUSIVE and not (call.attempt.depends_on_state and original_may_change)
    )
    if record.result is Result.UNKNOWN or (
        record.result is Result.REFUSED and in_doubt and not is_conclusive
    ):
        return outcome.as_unknown(f"the outcome of {key} is unknown ({call.last_error})")
    if not in_doubt and new_since_ms is not None and _is_replay_from_before(record, new_since_ms):
        detail = f"{key} belongs to an earlier payment: was the journal lost or copied?"
        return outcome.as_refused("ALREADY_EXISTS", detail)
    return outcome


def decide_read(call: RecordedCall) -> Outcome:
    """Decide the outcome of a finished call that only reads."""
    return decide(call, sent_before=False, original_may_change=False)


def _is_replay_from_before(record: ResultRecord, unix_ms: float) -> bool:
    """Whether the reply was settled before `unix_ms`, by more than the clocks may differ.

    This finds a reused key if the earlier request has no nonce by which the cluster could.
    """
    reply = record.reply
    if reply is None or not reply.replayed:
        return False
    return reply.settled_at_ms < unix_ms - _MAX_CLOCK_SKEW_MS
