"""The callbacks through which a run reports its progress."""

from collections.abc import Callable
from dataclasses import dataclass

from loadtest.load.plan import Progress


@dataclass(frozen=True, slots=True)
class CurrentStep:
    """The step that a drill is running: its description and position (`number` of `of`)."""

    description: str
    number: int
    of: int

    @property
    def label(self) -> str:
        """Its text in the status line, with its number if the drill has several steps."""
        if self.of == 1:
            return self.description
        return f"{min(self.number, self.of)}/{self.of} {self.description}"


@dataclass(frozen=True, slots=True)
class ProgressReporter:
    """Callbacks for a run's messages, per-second metrics and current step.

    `detail` gets the routine messages, which otherwise go to `log` too.
    """

    log: Callable[[str], None]
    progress: Callable[[Progress], None] = lambda progress: None
    on_step: Callable[[CurrentStep], None] = lambda step: None
    detail: Callable[[str], None] | None = None
