"""The journaled operations that `Client` and `AsyncClient` share.

Each operation is a generator that yields the calls it needs and returns its result. The client runs
each call to completion before it advances the generator, which may block on the journal.
"""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from kessai_client import exceptions, outcomes, results
from kessai_client.cluster import ClusterView
from kessai_client.discovery import Operation
from kessai_client.journal import TerminalJournal
from kessai_client.records import Intent, Result, ResultRecord
from kessai_client.request import Request, Type
from kessai_client.results import Receipt
from kessai_client.transport import monotonic_ms
from kessai_client.validation import validate
from kessai_client.wire import AttemptResult
from kessai_wire import settlement_pb2 as pb

_MAX_CLOCK_SKEW_MS: Final = 10_000.0
_log = logging.getLogger("kessai.client")


class Session:
    """One terminal's payments and their journal. Its operations may run concurrently."""

    def __init__(self, cluster: ClusterView, journal: Path) -> None:
        self._cluster = cluster
        self._journal = TerminalJournal(journal)

    def submit(self, request: Request) -> Operation[Receipt]:
        """Validate, number, journal and send a new payment request, and return its receipt.

        It gets the next STAN.
        """
        validate(request)
        yield from self._cluster.connect()
        return (yield from self._settle(self._journal.begin_new(request), resumed=False))

    def resume(self, key: str) -> Operation[Receipt]:
        """Send a journaled request again."""
        request = self._find(key)
        if (yield from self._finish_reversal(key)):  # the cluster would replay the approval
            raise exceptions.RejectedError(
                f"{key} has a reversal and cannot be resumed", "REVERSED"
            )
        retry = self._journal.begin_retry(request)
        if isinstance(retry, ResultRecord):
            raise outcomes.rejection(retry)
        return (yield from self._settle(retry, resumed=True))

    def reverse(self, key: str) -> Operation[Receipt]:
        """Reverse a journaled payment. The reversal is journaled even if no node is reachable."""
        if (request := self._find(key)).type == Type.REVERSAL:
            key = request.original_key
        refusal = self._journal.refusal(key)
        if refusal and refusal.code == "ALREADY_EXISTS":  # the key belongs to another payment
            raise outcomes.rejection(refusal)
        payments = self._journal.reversible(key)
        if not payments:
            raise exceptions.InvalidRequestError(
                f"{key} is not a reversible payment in {self._journal.path}"
            )
        return (yield from self._settle(self._journal.begin_reversal(payments[0]), resumed=True))

    def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome."""
        return self._journal.pending()

    def recent(self) -> list[Request]:
        """List the latest journaled requests, newest first."""
        return list(dict.fromkeys(request for request, _ in self._journal.requests()))

    def _find(self, key: str) -> Request:
        """Return the journaled request with this key, or raise `JournalError`."""
        if request := self._journal.find(key):
            return request
        raise exceptions.JournalError(
            f"{key} is not in {self._journal.path}; use `inquire` to find its outcome"
        )

    def _finish_reversal(self, key: str) -> Operation[bool]:
        """Resend any unfinished reversal of payment `key`; return whether it is now reversed."""
        if not self._journal.is_reversed(key):
            return False
        if any(each.type == Type.REVERSAL and each.original_key == key for each in self.pending()):
            try:
                yield from self.reverse(key)
            except exceptions.OutcomeUnknownError as error:
                raise exceptions.OutcomeUnknownError(f"reversing {key}: {error}", key) from None
            except exceptions.RejectedError:
                return False
        return self._journal.is_reversed(key)

    def _settle(self, intent: Intent, *, resumed: bool) -> Operation[Receipt]:
        """Send a journaled request, journal its result, and return the receipt if approved."""
        call = yield from self._cluster.call(intent.request)
        assert call.last is not None
        record, in_doubt = replace(call.last, ask=intent.ask), resumed or call.in_doubt
        if not in_doubt and _predates_call(record):
            detail = f"{intent.key} belongs to an earlier payment: was the journal lost or copied?"
            record = replace(
                record, result=Result.REFUSED, reply=None, code="ALREADY_EXISTS", detail=detail
            )
        result = self._record(intent, record, call.attempt, in_doubt)
        if result is Result.UNKNOWN:
            raise outcomes.unknown(call)
        if result is Result.REFUSED:
            raise outcomes.rejection(record, call.attempt.reason)
        assert isinstance(call.attempt.response, pb.SettleReply | pb.CloseReply)
        receipt = results.to_receipt(call.attempt.response)
        if receipt.replayed and not in_doubt:
            _log.warning("%s was already settled: has this terminal another journal?", intent.key)
        return outcomes.require_approval(receipt, result)

    def _record(
        self, intent: Intent, record: ResultRecord, attempt: AttemptResult, in_doubt: bool
    ) -> Result:
        """Write a call's outcome to the journal and return it; an uncertain refusal is UNKNOWN.

        A refusal is uncertain if the request may still settle.
        """
        try:
            if record.result is Result.REFUSED:
                if not in_doubt and self._journal.record_if_only_call(record):
                    return Result.REFUSED
                conclusive = in_doubt and record.code in outcomes.CONCLUSIVE
                if not conclusive or (
                    attempt.depends_on_state and self._journal.may_become_valid(intent)
                ):
                    record = replace(record, result=Result.UNKNOWN)
            self._journal.record(record)
        except exceptions.JournalError as error:  # must not hide an approval from the caller
            _log.warning("the result of %s was not journaled: %s", record.key, error)
            if record.result is Result.REFUSED:  # it stays pending, and will be resumed
                return Result.UNKNOWN
        return record.result


def _predates_call(record: ResultRecord) -> bool:
    """Whether the reply is the receipt of an older payment that used the same idempotency key."""
    if record.reply is None or not record.reply.replayed:
        return False
    sent_at_ms = time.time() * 1000.0 - (monotonic_ms() - record.sent_ms)
    return record.reply.settled_at_ms < sent_at_ms - _MAX_CLOCK_SKEW_MS
