"""What the load generator is told, and what it says while it runs: two kinds of JSON."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec

from kessai_client.endpoints import Directory
from loadtest.client.request import Request


class LoadPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One run of load. `rate` is that of all terminals together, in slots a second. `tempo`: from
    so many seconds on, so many times that.

    `tag` makes this run's terminals other ones than those of earlier runs on the same ledger.
    The run ends when its standard input says "stop" or closes, at the latest after `duration_s`;
    then what is under way or late has `drain_s` to be heard.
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
    """One second of load, one line. Latencies count from the intended start.

    `rate` and latencies are of that second, `heard` counts all answers so far. `waiting` are under
    way, the `unknown` among them after a slip.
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
    """The day is over: no new slots, what is under way is drained."""


class ChangeRate(msgspec.Struct, frozen=True, tag_field="order", tag="rate"):
    """From now on so many times the plan's rate of slots."""

    times: Annotated[float, msgspec.Meta(gt=0)]


class RollOver(msgspec.Struct, frozen=True, tag_field="order", tag="roll-over"):
    """The business date ends: every terminal closes its day and goes on with the next one."""


class Ask(msgspec.Struct, frozen=True, tag_field="order", tag="ask"):
    """Ask for these beside the load: see `loadtest.client.batch.send_batch`."""

    requests: tuple[Request, ...]
    history: str
    within_s: float


Order = Stop | ChangeRate | RollOver | Ask
