"""Withholds a drill's steps, messages and evidence from a trainee until the drill ends."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from coordinator.runtime.clocks import wall_ms
from deploy.japan_time import format_jst
from loadtest.drills.runner import RunOptions
from loadtest.runs.progress import CurrentStep, ProgressReporter


@contextmanager
def withhold(
    options: RunOptions, reporter: ProgressReporter
) -> Iterator[tuple[RunOptions, ProgressReporter]]:
    """Hide a drill's messages and evidence during the block, so its faults are a surprise.

    Yields run options and a reporter that show only the load's statistics.
    The evidence is written to a hidden directory, where the live page and `latest` do not look.
    However the block ends, the evidence then moves to its usual place and the messages are
    reported, each with its time.
    """
    messages: list[str] = []

    def keep(message: str) -> None:
        """Buffer a timestamped drill message until the drill ends, instead of showing it."""
        messages.append(f"{format_jst(wall_ms(), '%H:%M:%S JST')} {message}")

    options.evidence.mkdir(parents=True, exist_ok=True)
    hidden = Path(tempfile.mkdtemp(prefix=".blind-", dir=options.evidence))
    try:
        reporter.on_step(CurrentStep("blind", 1, 1))
        yield replace(options, evidence=hidden), ProgressReporter(keep, reporter.progress)
    finally:
        for folder in hidden.iterdir():
            folder.rename(options.evidence / folder.name)
        with suppress(OSError):
            hidden.rmdir()
        if messages:
            for message in ("What happened:", *messages):
                reporter.log(message)
