"""Converts requests to protobuf, and responses and gRPC errors to retry events."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from kessai_client.records import ARCHIVED, Exchange, Reply, Result
from kessai_client.request import Call, Request
from kessai_client.retry import AttemptFailed, Event, GiveUp, Refused, Responded, Send
from kessai_client.stages import NodeStages
from kessai_wire import settlement_pb2 as pb
from kessai_wire.keepalive import keepalive_options

CONNECT_TIMEOUT_MS: Final = 20_000
"""How long a connection may take, with its TLS handshake.

A node pays for an abandoned handshake in full. Once its backlog is longer than this, it works only
for clients that have left.
"""

CHANNEL_OPTIONS: Final = (
    # gRPC adds 20% of jitter. Its default waits up to minutes before it tries a restarted node.
    ("grpc.initial_reconnect_backoff_ms", 100),  # the least that gRPC accepts
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", CONNECT_TIMEOUT_MS),  # despite its name
    # Drop connections into a partitioned site: TCP's backoff would outlast the partition.
    # On Linux, the timeout also ends an unanswered SYN, so a new one leaves at least every second.
    *keepalive_options(interval_ms=2_000, timeout_ms=1_500),
    ("grpc.enable_retries", 0),  # RetryState must see every attempt
    ("grpc.enable_http_proxy", 0),  # ignore https_proxy
)

# Every other status is retried.
_DEFINITE: Final = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)
_STATE_DEPENDENT: Final = frozenset({"WRONG_STATE", "EXCEEDS_REMAINING", "AMOUNT_DIFFERS"})
# HTTP/2 REFUSED_STREAM: an overloaded node dropped the call without processing it.
_REFUSED_STREAM: Final = "RST_STREAM with error code 7"
# gRPC fails a call with this text only while its channel has no connection, so nothing was sent.
_NOT_CONNECTED: Final = "failed to connect to all addresses"
# How gRPC reports a connection that the other side has accepted and then ended.
_HUNG_UP: Final = ("Socket closed", "Connection reset", "Broken pipe", "End of TCP stream")
# How newer and older releases of gRPC report a trusted certificate that lacks the expected name.
_NAME_MISMATCH: Final = ("Hostname Verification Check failed", "is not in peer certificate")

SHARED_SERVER_NAME: Final = "kessai.internal"
"""The name in every node certificate that Kessai issues."""

DETAILS_KEY: Final = "grpc-status-details-bin"
"""The trailing metadata key of a google.rpc.Status."""

RELAY: Final = (("kessai-relay", "1"),)
"""Metadata that asks the called node to pass the request on to the leader, one hop."""

_RESPONDED: Final = Responded()
_RESULTS: Final = {
    pb.OUTCOME_APPROVED: Result.OK,
    pb.OUTCOME_DECLINED: Result.DECLINED,
    pb.OUTCOME_MISMATCH: Result.MISMATCH,
}


def credentials(folder: str) -> grpc.ChannelCredentials:
    """Load the client certificate in `folder` (docs/operations/certificates.md)."""
    own = Path(folder, "certificate.pem").read_bytes()
    return grpc.ssl_channel_credentials(Path(folder, "cluster-ca.pem").read_bytes(), own, own)


Message = (
    pb.SettleRequest | pb.CloseRequest | pb.InterimRequest | pb.InquireRequest | pb.ListNodesRequest
)
Response = pb.SettleReply | pb.CloseReply | pb.InterimReply | pb.InquireReply | pb.ListNodesReply


@dataclass(frozen=True, slots=True)
class Method:
    """The path and codecs of one RPC."""

    path: str
    serialize: Callable[[Message], bytes]
    parse: Callable[[bytes], Response]


METHODS: Final[dict[Call, Method]] = {
    call: Method(
        f"/kessai.settlement.v1.Settlement/{name}",
        lambda message: message.SerializeToString(),
        kind.FromString,
    )
    for call, name, kind in (
        (Call.SETTLE, "Settle", pb.SettleReply),
        (Call.CLOSE, "Close", pb.CloseReply),
        (Call.INTERIM, "Interim", pb.InterimReply),
        (Call.INQUIRE, "Inquire", pb.InquireReply),
        (Call.LIST_NODES, "ListNodes", pb.ListNodesReply),
    )
}


@dataclass(frozen=True, slots=True)
class AttemptResult:
    """The decoded result of one attempt: its retry event, and the response or error."""

    event: Event
    result: Result | None = None
    reply: Reply | None = None
    code: str = ""
    detail: str = ""
    response: Response | None = None
    reason: str = ""
    stages: NodeStages | None = None
    response_code: str = ""
    horizon: int = 0  # set if `code` is ARCHIVED
    is_connecting: bool = False  # the connection has neither succeeded nor failed yet
    exchange: Exchange | None = None

    @property
    def depends_on_state(self) -> bool:
        """Whether the request was refused for its payment's absence, state or amount."""
        return self.code == "NOT_FOUND" or self.reason in _STATE_DEPENDENT

    @property
    def is_connect_failure(self) -> bool:
        """Whether the attempt failed at once, because its channel has no connection."""
        return self.code == "UNAVAILABLE" and _NOT_CONNECTED in self.detail

    @property
    def is_connection_refused(self) -> bool:
        """Whether the node's host refused to connect, so that a new channel would fail as fast."""
        return self.is_connect_failure and "Connection refused" in self.detail

    @property
    def is_hang_up(self) -> bool:
        """Whether the port accepted and then closed, as a proxy without a backend does."""
        return self.is_connect_failure and any(text in self.detail for text in _HUNG_UP)

    @property
    def is_name_mismatch(self) -> bool:
        """Whether the server's certificate does not have the name that the channel expects."""
        return self.code == "UNAVAILABLE" and any(text in self.detail for text in _NAME_MISMATCH)


def encode(request: Request) -> Message:
    """Build the protobuf message of a request."""
    if request.call is Call.LIST_NODES:
        return pb.ListNodesRequest()
    if request.call is Call.INQUIRE:
        return pb.InquireRequest(idempotency_key=request.target, merchant_id=request.merchant)
    if request.call is Call.INTERIM:
        return pb.InterimRequest(
            merchant_id=request.merchant,
            terminal_id=request.terminal,
            service=_to_service_enum(request.service),
        )
    if request.call is Call.CLOSE:
        return pb.CloseRequest(
            merchant_id=request.merchant,
            terminal_id=request.terminal,
            business_date=request.business_date,
            stan=request.stan,
            service=_to_service_enum(request.service),
            expected=[
                pb.ServiceTotal(
                    service=_to_service_enum(total.service),
                    count=total.count,
                    captured_minor=total.captured_minor,
                    voided_minor=total.voided_minor,
                    refunded_minor=total.refunded_minor,
                )
                for total in request.expected
            ],
        )
    message = pb.SettleRequest(
        merchant_id=request.merchant,
        terminal_id=request.terminal,
        service=_to_service_enum(request.service),
        brand=request.brand,
        type=cast("pb.TransactionType", request.type),
        amount_minor=request.amount_minor,
        currency=request.currency,
        business_date=request.business_date,
        stan=request.stan,
        card_token=request.card_token,
        card_last4=request.card_last4,
        original_key=request.original_key,
        card_write=cast("pb.CardWrite", request.card_write),
        memo=request.memo,
        nonce=request.nonce,
    )
    if request.dcc is not None:
        message.dcc.card_amount_minor = request.dcc.card_amount_minor
        message.dcc.card_currency = request.dcc.card_currency
        message.dcc.rate = request.dcc.rate
    return message


def metadata(send: Send) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata of an attempt."""
    return RELAY if send.relay else ()


def decode(response: Response, stages: NodeStages | None = None) -> AttemptResult:
    """Convert a protobuf response to an `AttemptResult`; an unknown outcome is retryable."""
    if isinstance(response, (pb.InterimReply, pb.ListNodesReply)):
        return AttemptResult(_RESPONDED, Result.READ, response=response)
    if isinstance(response, pb.InquireReply):
        found = _to_reply(response.reply) if response.found else None
        return AttemptResult(_RESPONDED, Result.READ, found, response=response)
    reply = response.reply if isinstance(response, pb.CloseReply) else response
    result = _RESULTS.get(reply.outcome)
    if result is None:
        return AttemptResult(
            AttemptFailed(), code="OK", detail=f"outcome {reply.outcome}?", response=response
        )
    return AttemptResult(_RESPONDED, result, _to_reply(reply), response=response, stages=stages)


def _to_service_enum(number: int) -> pb.Service:
    """Cast a service number to the protobuf enum type, for the type checker."""
    return cast("pb.Service", number)


def _to_reply(reply: pb.SettleReply) -> Reply:
    """Convert a protobuf `SettleReply` to the `Reply` that is stored with a call's result."""
    return Reply(
        key=reply.idempotency_key,
        outcome=reply.outcome,
        response_code=reply.response_code,
        rrn=reply.rrn,
        approval_code=reply.approval_code,
        state=reply.state,
        balance_minor=reply.balance_minor if reply.HasField("balance_minor") else None,
        settled_at_ms=reply.settled_at_ms,
        index=reply.index,
        reason=reply.reason,
        replayed=reply.replayed,
    )


def decode_error(error: grpc.RpcError) -> AttemptResult:
    """Classify a gRPC error as a definite refusal or a retryable failure."""
    trailing = cast("Iterable[tuple[str, bytes]]", error.trailing_metadata() or ())
    details = next((value for key, value in trailing if key == DETAILS_KEY), b"")
    return decode_status(error.code(), error.details() or "", details)


def decode_status(code: grpc.StatusCode, message: str, details: bytes) -> AttemptResult:
    """Classify a status. `details` is its serialised google.rpc.Status, if a node sent one."""
    found = _unpack_details(details)
    advice = next((each for each in found if isinstance(each, pb.RetryAdvice)), None)
    infos = (each for each in found if isinstance(each, error_details_pb2.ErrorInfo))
    info = next(infos, None) or error_details_pb2.ErrorInfo()
    reason, response_code = info.reason, advice.response_code if advice else ""
    if code in _DEFINITE and not (advice is not None and advice.retry_same_key):
        detail = _describe_field_violations(found) or message
        stopped = code is grpc.StatusCode.FAILED_PRECONDITION and reason != ARCHIVED
        return AttemptResult(
            Refused(temporary=stopped),
            Result.REFUSED,
            code=code.name,
            detail=detail,
            reason=reason,
            response_code=response_code,
        )
    if reason == ARCHIVED:  # the horizon never decreases, so every retry would get this answer
        horizon = info.metadata.get("horizon", "")
        return AttemptResult(
            GiveUp(),
            Result.UNKNOWN,
            code=ARCHIVED,
            detail=message,
            reason=reason,
            response_code=response_code,
            horizon=int(horizon) if horizon.isdecimal() else 0,
        )
    retry_after_ms = _retry_after_ms(found)
    if advice is None and code is grpc.StatusCode.UNAVAILABLE and _REFUSED_STREAM in message:
        event = AttemptFailed(outcome_unknown=False, overloaded=True)
    elif advice is None:
        # A transport error: no node has responded.
        timed_out = code is grpc.StatusCode.DEADLINE_EXCEEDED
        disconnected = code is grpc.StatusCode.UNAVAILABLE
        event = AttemptFailed(
            timed_out=timed_out,
            retry_after_ms=retry_after_ms,
            disconnected=disconnected,
            outcome_unknown=not (disconnected and message.startswith(_NOT_CONNECTED)),
        )
    else:
        event = AttemptFailed(
            leader_endpoint=advice.leader_endpoint,
            retry_after_ms=retry_after_ms,
            outcome_unknown=advice.outcome_unknown,
            overloaded=code is grpc.StatusCode.RESOURCE_EXHAUSTED,
            at_acquirer=reason == "AT_ACQUIRER",
        )
    return AttemptResult(
        event, code=code.name, detail=message, reason=reason, response_code=response_code
    )


def still_connecting(address: str, *, was_started: bool) -> AttemptResult:
    """Return the result of an attempt that does not wait any longer for its connection.

    An RPC that `was_started` may have been sent just before it was cancelled.
    """
    return AttemptResult(
        AttemptFailed(disconnected=True, outcome_unknown=was_started),
        code="UNAVAILABLE",
        detail=f"{_NOT_CONNECTED}; still connecting to {address}",
        is_connecting=True,
    )


def _unpack_details(raw: bytes) -> list[object]:
    """Unpack the known details of a google.rpc.Status."""
    try:
        status = status_pb2.Status.FromString(raw)
    except DecodeError:
        return []
    found: list[object] = []
    for each in status.details:
        for kind in (
            pb.RetryAdvice,
            error_details_pb2.RetryInfo,
            error_details_pb2.BadRequest,
            error_details_pb2.ErrorInfo,
        ):
            message = kind()
            if each.Unpack(message):
                found.append(message)
    return found


def _retry_after_ms(details: Iterable[object]) -> float:
    """Return the retry delay from a gRPC status's `RetryInfo` detail, or 0 without one."""
    for each in details:
        if isinstance(each, error_details_pb2.RetryInfo):
            return float(each.retry_delay.seconds * 1e3 + each.retry_delay.nanos / 1e6)
    return 0.0


def _describe_field_violations(details: Iterable[object]) -> str:
    """Join the field violations in a gRPC error's details into one message."""
    return "; ".join(
        f"{violation.field}: {violation.description}"
        for each in details
        if isinstance(each, error_details_pb2.BadRequest)
        for violation in each.field_violations
    )
