"""Histories in which a test chooses the time, type, latency and result of each request."""

from dataclasses import dataclass

from loadtest.client.history import Intent, Mark, Result, ResultRecord, gathered
from loadtest.client.request import Request, Type


@dataclass(frozen=True)
class Sent:
    due_ms: float
    wait_ms: float = 10
    result: Result = Result.OK
    kind: Type = Type.SALE


def steady(from_ms, to_ms, per_s, **changes):
    """Return evenly spaced requests."""
    count = round(per_s * (to_ms - from_ms) / 1000)
    return [Sent(from_ms + round(number * 1000 / per_s), **changes) for number in range(count)]


def list_lines(requests, stopped_ms):
    """Return the lines of a history in which each request has its own terminal."""
    lines = [Mark("load began", 0), Mark("arrivals stopped", stopped_ms)]
    for number, sent in enumerate(requests):
        request = Request("M", f"T{number}", 1, number, service=1, type=sent.kind, amount_minor=100)
        key, due_ms = request.key, sent.due_ms
        heard_ms = due_ms + sent.wait_ms
        lines.append(Intent(key, key, due_ms, due_ms, request))
        lines.append(ResultRecord(key, key, sent.result, due_ms, due_ms, heard_ms, 1, ""))
    return lines


def build_history(requests, stopped_ms):
    return gathered(list_lines(requests, stopped_ms))
