"""The built-in drill `retries`, which provokes every situation and needs no fault."""

from __future__ import annotations

import math
from typing import Final

from msgspec.structs import replace

from loadtest.drills.definition.drill import RETRIES, Drill, Load, Thresholds
from loadtest.drills.steps.load import Hold
from loadtest.evidence.situations import LATE_RETRY_S

_RATE: Final = 30.0

_TERMINALS: Final = 10
"""Each waits for its reply, so that a slow system gets fewer payments instead of a backlog."""

_LEAST_PAYMENTS: Final = 150
"""Enough for each situation to run several times."""

_LEAST_S: Final = LATE_RETRY_S + 5


def create_drill(system: str) -> Drill:
    """Return the drill for the system with this name."""
    drill = Drill(
        name=RETRIES,
        title="Lost replies, retries and races",
        title_ja="応答の消失、再送、競合",
        about="Loses replies and delays requests on purpose, without touching a server.",
        steps=(),
        load=Load(rate=_RATE, terminals=_TERMINALS, provoke_percent=100),
        topology=system,
    )
    return fit_to_rate(drill)


def fit_to_rate(drill: Drill) -> Drill:
    """Return the drill with the length that its rate needs."""
    duration_s = max(_LEAST_S, _LEAST_PAYMENTS / drill.load.rate)
    # It tests no capacity, so neither declines nor payments that there was no time for count.
    unserved = math.ceil(2 * drill.load.rate * duration_s)
    thresholds = Thresholds(unserved=unserved, refused_percent=100, strict=drill.thresholds.strict)
    return replace(
        drill, steps=(Hold(duration_s),), thresholds=thresholds, longest_s=duration_s + 300
    )
