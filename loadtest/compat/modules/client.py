"""The released names of `loadtest.client.exchange`, `.recorded`, `.transport` and `.wire`."""

# ruff: noqa: F401
from kessai_client import call, retry, transport, wire
from kessai_client.retry import Begin, GiveUp, Send, WaitUntil
from kessai_client.transport import monotonic_ms
from kessai_client.wire import (
    CHANNEL_OPTIONS,
    DETAILS_KEY,
    METHODS,
    RELAY,
    Message,
    Method,
    credentials,
    encode,
    metadata,
)
from loadtest.client import batch
from loadtest.compat.modules.renaming import name_classes, old_class, old_function

Manner = old_class(
    retry.RetryPolicy,
    attempt_ms="attempt_timeout_ms",
    resolve_cap_ms="overdue_backoff_cap_ms",
    doubt_ms="suspect_ms",
    relayed_ms="relay_ms",
)
Answered = retry.Responded
Refused = old_class(retry.Refused, for_now="temporary")
NoAnswer = old_class(retry.AttemptFailed, silent="timed_out", cut="disconnected")
Woke = retry.TimerFired
Given = retry.Event
Exchange = old_class(
    retry.RetryState,
    compass="selector",
    manner="policy",
    given="event",
    slipped="overdue",
    over="done",
    take_back="needs_reversal",
)

how = call.describe_resolution
Surroundings = call.CallContext
Asking = old_class(
    call.RecordedCall,
    ask="call_id",
    compass="selector",
    manner="policy",
    around="context",
    word="attempt",
    hear="on_attempt",
    woke="on_timer",
    over="done",
    take_back="needs_reversal",
)

Answer = wire.Response
Word = old_class(wire.AttemptResult, given="event", answer="response")
decode = old_function(wire.decode, answer="response")
judge = wire.decode_error
weigh = wire.decode_status

Lines = transport.ChannelPool
Lines.send = old_function(Lines.send, asking="call")  # type: ignore[method-assign]
carry = old_function(transport.run_call, asking="call", lines="channels", heard="on_result")
carry_all = old_function(batch.run_calls, askings="calls")
ask_once = batch.send_batch

name_classes(globals())
