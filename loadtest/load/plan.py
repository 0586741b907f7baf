"""The JSON messages exchanged with the load generator: its plan, commands and progress."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec

from kessai_client.endpoints import Directory
from loadtest.client.request import Request


class LoadPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration of one load generator run.

    `rate`: total requests/s. `tempo`: pairs of start time in seconds and rate multiplier. `tag`
    keeps terminal ids distinct from earlier runs on the same ledger. The run ends on "stop", when
    standard input closes, or after `duration_s`; outstanding requests then have `drain_s` to
    finish.
    """

    run: str
    nodes: Directory
    history: str
    rate: float
    terminals: int
    seed: int
    tag: str
    business_date: int
    duration_s: float = 30.0
    drain_s: float = 12.0
    tempo: tuple[tuple[float, float], ...] = ()


class Progress(msgspec.Struct, frozen=True):
    """The load generator's statistics for one second.

    Latencies run from the scheduled start. `heard` counts all responses so far. `waiting` requests
    are in flight, and `unknown` of those have timed out.
    """

    at_s: float
    rate: float
    p50_ms: float
    p99_ms: float
    heard: int
    unknown: int
    waiting: int
    refused: int = 0


def load_plan(path: Path) -> LoadPlan:
    """Read a plan. Raises `msgspec.MsgspecError` and `OSError`."""
    return msgspec.json.decode(path.read_bytes(), type=LoadPlan)


class Stop(msgspec.Struct, frozen=True, tag_field="order", tag="stop"):
    """Generator command: stop new arrivals and drain the requests in flight."""


class ChangeRate(msgspec.Struct, frozen=True, tag_field="order", tag="rate"):
    """Generator command: set the rate to a multiple of the plan's rate."""

    times: Annotated[float, msgspec.Meta(gt=0)]


class RollOver(msgspec.Struct, frozen=True, tag_field="order", tag="roll-over"):
    """Generator command: every terminal closes its business date and starts the next."""


class SendBatch(msgspec.Struct, frozen=True, tag_field="order", tag="ask"):
    """Generator command: send extra requests, as `loadtest.client.batch.send_batch` does."""

    requests: tuple[Request, ...]
    history: str
    within_s: float


Order = Stop | ChangeRate | RollOver | SendBatch


# Names from earlier releases.
Ask = SendBatch
