"""The journaled operations that `Client`, `AsyncClient` and `kessai pay` share.

Each operation is a generator that yields the calls it needs and returns its `Outcome`. The caller
runs each call to completion before it advances the generator, which may block on the journal.
"""

import dataclasses
import logging
import secrets
import time
from pathlib import Path

from msgspec.structs import replace

from kessai_client import exceptions, outcomes
from kessai_client.cluster import Router
from kessai_client.discovery import Operation
from kessai_client.journal import TerminalJournal
from kessai_client.outcomes import Outcome
from kessai_client.records import ARCHIVED, Intent, Result, ResultRecord
from kessai_client.request import Call, Request, Type
from kessai_client.transport import monotonic_ms
from kessai_client.validation import field_problems, validate

_log = logging.getLogger("kessai.client")


class Session:
    """One terminal's payments and their journal. Its operations may run concurrently."""

    def __init__(self, cluster: Router, journal: Path) -> None:
        self._cluster = cluster
        self.journal = TerminalJournal(journal)

    def submit(self, request: Request) -> Operation[Outcome]:
        """Validate, journal and send a new request under the next free STAN."""
        validate(request)
        yield from self._cluster.connect()
        if request.call is Call.SETTLE:
            request = replace(request, nonce=1 + secrets.randbelow(2**32 - 1))
        intent = self.journal.begin_new(request)
        return (yield from self._settle(intent, sent_before=False, is_new_key=True))

    def send(self, request: Request) -> Operation[Outcome]:
        """Validate, journal and send a request under the caller's STAN, which may be a retry.

        Unlike `resume`, it sends a refused request again, unless the key is another payment's.
        That includes a payment of unknown outcome, whose reversal would undo this one.
        """
        validate(request)
        if reversal := (yield from self._finish_reversal(request)):
            return reversal
        if conflict := self.journal.find_conflict(request):
            return Outcome(request, conflict)
        unknown = _only_valid(self.journal.find_unknown(request.key))
        if unknown and not any(map(request.has_same_content, unknown)):
            detail = (
                f"{request.key} belongs to a different request, whose outcome is unknown. "
                "Repeat or reverse that one, and give this one a new STAN"
            )
            return _unsent(request).as_refused("ALREADY_EXISTS", detail)
        earlier = self.journal.find(request.key)
        if earlier is not None and earlier.has_same_content(request):
            request = replace(request, nonce=earlier.nonce)
        sent_before = earlier is not None and self.journal.refusal(request.key) is None
        outcome = yield from self._settle(self.journal.begin(request), sent_before=sent_before)
        # The caller's STAN may be older than this journal, which then lacks its reversal.
        return (yield from self._cluster.check_reversal(outcome))

    def resume(self, key: str) -> Operation[Outcome]:
        """Send a journaled request again, unless it is reversed or its refusal was final."""
        request = self._find(key)
        if reversal := (yield from self._finish_reversal(request)):
            return reversal
        retry = self.journal.begin_retry(request)
        if isinstance(retry, ResultRecord):
            return Outcome(request, retry)
        return (yield from self._settle(retry, sent_before=True))

    def reverse(self, key: str) -> Operation[Outcome]:
        """Reverse a journaled payment. The reversal is journaled even if no node is reachable."""
        if (request := self._find(key)).type == Type.REVERSAL:
            key = request.original_key
        # The reversal of a request whose key belongs to another payment could undo that payment.
        payments = [each for each in self.reversible(key) if not self.journal.find_conflict(each)]
        if not payments:
            if conflict := self.journal.find_conflict(request):
                return Outcome(request, conflict)
            raise exceptions.InvalidRequestError(
                f"{key} is not a reversible payment in {self.journal.path}"
            )
        for payment in payments:
            intent = self.journal.begin_reversal(payment)
            outcome = yield from self._settle(intent, sent_before=True)
            if outcome.result in (Result.OK, Result.UNKNOWN):
                break
        return outcome

    def inquire(self, merchant: str, key: str) -> Operation[Outcome]:
        """Look up a key in the ledger, and journal the inquiry and its result."""
        request = Request(merchant, "", 0, call=Call.INQUIRE, target=key)
        validate(request)
        intent = self.journal.begin(request)
        outcome = outcomes.decide_read((yield from self._cluster.call(request)))
        outcome = _attribute(outcome, intent)
        try:
            self.journal.record(outcome.record)
        except exceptions.JournalError as error:
            _log.warning("the inquiry's result was not journaled: %s", error)
        return outcome

    def reversible(self, key: str) -> list[Request]:
        """List the journaled payments that a reversal of `key` could undo, the likeliest first."""
        return _only_valid(self.journal.reversible(key))

    def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome, except those that were dismissed."""
        return _as_submitted(self.journal.pending(with_dismissed=False))

    def dismiss(self, key: str) -> None:
        """Stop listing an archived request, or its reversal, as pending."""
        if not self.journal.dismiss(key):
            raise exceptions.InvalidRequestError(
                f"{key} cannot be dismissed unless its last call raised ArchivedError: resume it"
            )

    def recent(self) -> list[Request]:
        """List the latest journaled requests, newest first."""
        return _as_submitted([request for request, _ in self.journal.requests()])

    def _find(self, key: str) -> Request:
        """Return the journaled request with this key, or raise `JournalError`."""
        if request := self.journal.find(key):
            return request
        raise exceptions.JournalError(
            f"{key} is not in {self.journal.path}; use `inquire` to find its outcome"
        )

    def _finish_reversal(self, payment: Request) -> Operation[Outcome | None]:
        """Resend any unfinished reversal of a payment, and return the outcome that it implies.

        Returns None if the payment stands. Otherwise it must not be sent, because the cluster would
        replay its approval.
        """
        key = payment.key
        if not self.journal.is_reversed(key):
            return None
        unsent = _unsent(payment)
        results = set()
        for request in self.journal.pending():
            if request.type == Type.REVERSAL and request.original_key == key:
                reversal = yield from self._settle(self.journal.begin(request), sent_before=True)
                if reversal.result is Result.UNKNOWN:
                    code = ARCHIVED if reversal.is_archived else ""
                    outcome = Outcome(payment, replace(unsent.record, code=code), reversal.call)
                    return outcome.as_unknown(f"reversing {key}: {reversal.doubt}")
                results.add(reversal.result)
        # The journal may have failed to record a decline, and would then show it as pending.
        is_reversed = Result.OK in results if results else self.journal.is_reversed(key)
        if not is_reversed:
            return None
        return unsent.as_refused("REVERSED", f"{key} has a reversal and cannot be resumed")

    def _settle(
        self, intent: Intent, *, sent_before: bool, is_new_key: bool = False
    ) -> Operation[Outcome]:
        """Send a journaled request, then decide and journal its outcome."""
        call = yield from self._cluster.call(intent.request)
        assert call.last is not None
        sent_at_ms = time.time() * 1000.0 - (monotonic_ms() - call.last.sent_ms)
        outcome = outcomes.decide(
            call,
            sent_before=sent_before,
            original_may_change=call.attempt.depends_on_state and self._may_become_valid(intent),
            new_since_ms=sent_at_ms if is_new_key else None,
        )
        is_only_attempt = not (sent_before or call.in_doubt)
        if outcome.is_replayed and is_only_attempt:
            _log.warning("%s was already settled: has this terminal another journal?", intent.key)
        return self._record(_attribute(outcome, intent), is_only_attempt)

    def _may_become_valid(self, intent: Intent) -> bool:
        """Whether a delayed attempt could still succeed. True if the journal cannot tell."""
        try:
            return self.journal.may_become_valid(intent)
        except exceptions.JournalError:
            return True

    def _record(self, outcome: Outcome, is_only_attempt: bool) -> Outcome:
        """Journal an outcome and return it. A refusal is unknown unless the journal accepts it."""
        key, refusal = outcome.record.key, f"{outcome.record.code}: {outcome.record.detail}"
        unknown = f"the outcome of {key} is unknown ({refusal})"
        try:
            if outcome.result is Result.REFUSED and is_only_attempt:
                if self.journal.record_if_only_call(outcome.record):
                    return outcome
                outcome = outcome.as_unknown(unknown)  # another process has resumed it meanwhile
            self.journal.record(outcome.record)
        except exceptions.JournalError as error:  # must not hide an approval from the caller
            _log.warning("the result of %s was not journaled: %s", key, error)
            if outcome.result is Result.REFUSED:  # it stays pending, and will be resumed
                return outcome.as_unknown(unknown)
        return outcome


def _only_valid(requests: list[Request]) -> list[Request]:
    """Leave out the invalid requests that earlier releases journaled. They cannot have settled."""
    return [each for each in requests if not field_problems(replace(each, memo=""))]


def _as_submitted(requests: list[Request]) -> list[Request]:
    """Return each journaled request once, and without its nonce, so that callers can compare it."""
    return list(dict.fromkeys(replace(each, nonce=0) for each in requests))


def _unsent(request: Request) -> Outcome:
    """Build the unknown outcome of a request for which no call is made."""
    return Outcome(
        request,
        ResultRecord(
            ask="",
            key=request.key,
            result=Result.UNKNOWN,
            intended_ms=0.0,
            sent_ms=0.0,
            heard_ms=0.0,
            attempts=0,
            endpoint="",
        ),
    )


def _attribute(outcome: Outcome, intent: Intent) -> Outcome:
    """Return `outcome` with the call ID under which the journal knows its request."""
    return dataclasses.replace(outcome, record=replace(outcome.record, ask=intent.ask))
