"""The callbacks through which a run reports its progress."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from loadtest.load.plan import Progress


@dataclass(frozen=True, slots=True)
class CurrentStep:
    """The step that a drill is running: its description and position (`number` of `of`)."""

    words: str
    number: int
    of: int


@dataclass(frozen=True, slots=True)
class ProgressReporter:
    """Callbacks for a run's messages, per-second metrics and current step."""

    say: Callable[[str], None]
    progress: Callable[[Progress], None] = lambda progress: None
    doing: Callable[[CurrentStep], None] = lambda doing: None
