"""The logic that `Client` and `AsyncClient` share.

Each operation is a generator that yields the calls it needs and returns its result. The client runs
each call to completion before it advances the generator, which may block on the journal.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import ssl
import time
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from kessai_client import exceptions, results
from kessai_client.call import RecordedCall
from kessai_client.discovery import LIST_NODES, listed_nodes, new_call
from kessai_client.endpoints import Directory
from kessai_client.journal import TerminalJournal
from kessai_client.records import Intent, Result, ResultRecord
from kessai_client.request import Call, Request, Total, Type
from kessai_client.results import Receipt, Transaction
from kessai_client.retry import RetryPolicy
from kessai_client.transport import monotonic_ms
from kessai_client.validation import validate
from kessai_client.wire import AttemptResult, Response
from kessai_wire import settlement_pb2 as pb

T = TypeVar("T")
Step = tuple[RecordedCall, float]
"""A call to run, and its time limit in milliseconds."""
Operation = Generator[Step, None, T]

REFRESH_INTERVAL_MS: Final = 60_000.0
_MAX_CLOCK_SKEW_MS: Final = 10_000.0

# These refusals apply to earlier attempts too. Access errors and service windows do not, and
# neither does a refusal that depends on an original whose state may change.
_CONCLUSIVE: Final = frozenset({"INVALID_ARGUMENT", "ALREADY_EXISTS", "NOT_FOUND"})
_log = logging.getLogger("kessai.client")


class Session:
    """One terminal's journal and view of the cluster. Its operations may run concurrently."""

    def __init__(
        self,
        address: str | Sequence[str],
        merchant: str,
        terminal: str,
        journal: Path,
        policy: RetryPolicy,
    ) -> None:
        self.template = Request(merchant, terminal, 0)
        try:
            validate(replace(self.template, call=Call.INTERIM))
        except exceptions.InvalidRequestError as error:
            raise exceptions.ConfigurationError(str(error)) from None
        for name, value in dataclasses.asdict(policy).items():
            if not value > 0:
                raise exceptions.ConfigurationError(f"retry: {name} must be positive")
        self._seeds = _parse_addresses(address)
        self.nodes = Directory(self._seeds)
        self._selector = self.nodes.selector()
        self._policy = policy
        self._journal = TerminalJournal(journal.expanduser().absolute() / f"{terminal}.ndjson")
        self._connected = False
        self._refresh_at_ms = -math.inf

    def submit(self, request: Request) -> Operation[Receipt]:
        """Send a new request under the next STAN."""
        validate(request)
        yield from self._connect()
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
            raise _rejection(retry)
        return (yield from self._settle(retry, resumed=True))

    def reverse(self, key: str) -> Operation[Receipt]:
        """Reverse a journaled payment. The reversal is journaled even if no node is reachable."""
        if (request := self._find(key)).type == Type.REVERSAL:
            key = request.original_key
        refusal = self._journal.refusal(key)
        if refusal and refusal.code == "ALREADY_EXISTS":  # the key belongs to another payment
            raise _rejection(refusal)
        payments = self._journal.reversible(key)
        if not payments:
            raise exceptions.InvalidRequestError(
                f"{key} is not a reversible payment in {self._journal.path}"
            )
        return (yield from self._settle(self._journal.begin_reversal(payments[0]), resumed=True))

    def inquire(self, key: str) -> Operation[Transaction | None]:
        """Look up a key in the ledger."""
        response = yield from self._read(replace(self.template, call=Call.INQUIRE, target=key))
        assert isinstance(response, pb.InquireReply)
        return results.to_transaction(response) if response.found else None

    def totals(self) -> Operation[tuple[Total, ...]]:
        """Read the totals since the last daily close."""
        response = yield from self._read(replace(self.template, call=Call.INTERIM))
        assert isinstance(response, pb.InterimReply)
        return results.to_totals(response.totals)

    def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome."""
        return self._journal.pending()

    def recent(self) -> list[Request]:
        """List the latest journaled requests, newest first."""
        return list(dict.fromkeys(request for request, _ in self._journal.requests()))

    def _find(self, key: str) -> Request:
        if request := self._journal.find(key):
            return request
        raise exceptions.JournalError(
            f"{key} is not in {self._journal.path}; use `inquire` to find its outcome"
        )

    def _finish_reversal(self, key: str) -> Operation[bool]:
        """Return whether `key` is reversed, after completing a reversal that is pending."""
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

    def _call(self, request: Request, within_ms: float) -> Operation[RecordedCall]:
        call = new_call(request, self._selector, self._policy)
        yield call, within_ms
        return call

    def _connect(self) -> Operation[None]:
        """Require one response first, so that a wrong address leaves no payment in doubt."""
        if not self._connected:
            call = yield from self._discover(self._policy.deadline_ms)
            if not self._connected:
                raise self._unavailable(call)

    def _refresh(self) -> Operation[None]:
        if monotonic_ms() >= self._refresh_at_ms:
            if self._connected:  # one refresh is enough for concurrent operations
                self._refresh_at_ms = monotonic_ms() + REFRESH_INTERVAL_MS
            yield from self._discover(self._policy.attempt_timeout_ms)

    def _discover(self, within_ms: float) -> Operation[RecordedCall]:
        call = yield from self._call(LIST_NODES, within_ms)
        if call.attempt.result is None:
            return call
        nodes = listed_nodes(call, self._seeds)
        if nodes is None and len(self.nodes.endpoints) == 1 and not self._connected:
            _log.warning(
                "%s cannot list its cluster; pass every address for failover", *self._seeds
            )
        if nodes is not None and nodes != self.nodes:
            selector = nodes.selector()
            selector.preferred = self._selector.preferred
            self.nodes, self._selector = nodes, selector
        self._connected = True
        self._refresh_at_ms = monotonic_ms() + REFRESH_INTERVAL_MS
        return call

    def _read(self, request: Request) -> Operation[Response | None]:
        validate(request)
        yield from self._connect()
        yield from self._refresh()
        call = yield from self._call(request, self._policy.deadline_ms)
        if call.last and call.last.result is Result.REFUSED:
            raise _rejection(call.last, call.attempt.reason)
        if call.attempt.result is None:
            raise self._unavailable(call)
        return call.attempt.response

    def _settle(self, intent: Intent, *, resumed: bool) -> Operation[Receipt]:
        yield from self._refresh()
        call = yield from self._call(intent.request, self._policy.deadline_ms)
        assert call.last is not None
        record, in_doubt = replace(call.last, ask=intent.ask), resumed or call.in_doubt
        if not in_doubt and _predates_call(record):
            detail = f"{intent.key} belongs to an earlier payment: was the journal lost or copied?"
            record = replace(
                record, result=Result.REFUSED, reply=None, code="ALREADY_EXISTS", detail=detail
            )
        result = self._record(intent, record, call.attempt, in_doubt)
        if result is Result.UNKNOWN:
            raise exceptions.OutcomeUnknownError(
                f"the outcome of {intent.key} is unknown ({call.last_error})", intent.key
            )
        if result is Result.REFUSED:
            raise _rejection(record, call.attempt.reason)
        assert isinstance(call.attempt.response, pb.SettleReply | pb.CloseReply)
        receipt = results.to_receipt(call.attempt.response)
        if receipt.replayed and not in_doubt:
            _log.warning("%s was already settled: has this terminal another journal?", intent.key)
        return _require_approval(receipt, result)

    def _record(
        self, intent: Intent, record: ResultRecord, attempt: AttemptResult, in_doubt: bool
    ) -> Result:
        """Journal and return the result. A refusal is UNKNOWN if the request may still settle."""
        try:
            if record.result is Result.REFUSED:
                if not in_doubt and self._journal.record_if_only_call(record):
                    return Result.REFUSED
                conclusive = in_doubt and record.code in _CONCLUSIVE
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

    def _unavailable(self, call: RecordedCall) -> exceptions.UnavailableError:
        advice = "" if self._connected else "; check the address and the `tls` certificate"
        return exceptions.UnavailableError(
            f"request to {', '.join(self.nodes.endpoints)} failed ({call.last_error}){advice}"
        )


def check_certificate(folder: str) -> None:
    """Raise `ConfigurationError` for unusable files, which gRPC only reports as UNAVAILABLE."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_cert_chain(path := Path(folder, "certificate.pem"), password="")
        context.load_verify_locations(path := Path(folder, "cluster-ca.pem"))
    except OSError as error:
        reason = "invalid PEM content" if isinstance(error, ssl.SSLError) else error.strerror
        raise exceptions.ConfigurationError(f"cannot load {path}: {reason}") from error


def _parse_addresses(address: str | Sequence[str]) -> tuple[str, ...]:
    addresses = tuple(address.replace(",", " ").split() if isinstance(address, str) else address)
    for each in addresses or ("",):
        host, _, port = each.rpartition(":")
        valid_port = port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536
        if not host or "/" in host or not valid_port:
            raise exceptions.ConfigurationError(
                f"invalid address {each!r}: expected HOST:PORT, such as 127.0.0.1:7101"
            )
    return addresses


def _predates_call(record: ResultRecord) -> bool:
    """Whether the response is a replay too old to come from a proxy's retry of this call."""
    if record.reply is None or not record.reply.replayed:
        return False
    sent_at_ms = time.time() * 1000.0 - (monotonic_ms() - record.sent_ms)
    return record.reply.settled_at_ms < sent_at_ms - _MAX_CLOCK_SKEW_MS


def _rejection(record: ResultRecord, reason: str = "") -> exceptions.RejectedError:
    if record.code == "INVALID_ARGUMENT":
        return exceptions.InvalidRequestError(record.detail, reason or record.code)
    default = "KEY_REUSED" if record.code == "ALREADY_EXISTS" else record.code
    return exceptions.RejectedError(record.detail, reason or default)


def _require_approval(receipt: Receipt, result: Result) -> Receipt:
    if result is Result.MISMATCH:
        raise exceptions.TotalsMismatchError(f"{receipt.key}: totals differ", receipt, "MISMATCH")
    if result is Result.DECLINED:
        raise exceptions.DeclinedError(
            f"{receipt.key} was declined ({receipt.response_code}): {receipt.reason}", receipt
        )
    return receipt
